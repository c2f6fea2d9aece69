//! Helpers for tests of an in-process `ZkEnsemble`.

use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use zk_client::{Client, ClientBuilder};
use zk_server_lite::{ZkEnsemble, ZkEnsembleBuilder, ZkServer};

/// Returns a builder with the timing of `zk-server`, which is what these tests are about.
pub(crate) fn ensemble_builder() -> ZkEnsembleBuilder {
    testkit::reserve_fds(48);
    ZkEnsemble::builder().fast_failover()
}

pub(crate) async fn start_ensemble(members: usize) -> ZkEnsemble {
    let started = with_timeout(ensemble_builder().members(members).start());
    started.await.unwrap()
}

/// Returns the builder of an in-process client that knows only `members`.
pub(crate) fn builder_for(ensemble: &ZkEnsemble, members: &[usize]) -> ClientBuilder {
    let host = |member: &usize| ensemble.member(*member).unwrap().connect_string();
    let hosts: Vec<_> = members.iter().map(host).collect();
    let builder = Client::builder(hosts.join(",")).unwrap();
    builder.connector(ensemble.connector())
}

/// Connects a client that knows every member.
pub(crate) async fn connect(ensemble: &ZkEnsemble) -> Client {
    let builder = Client::builder(ensemble.connect_string()).unwrap();
    let builder = builder.connector(ensemble.connector());
    builder.connect().await.unwrap()
}

/// Connects a client that knows only `member`.
pub(crate) async fn connect_to(ensemble: &ZkEnsemble, member: usize) -> Client {
    builder_for(ensemble, &[member]).connect().await.unwrap()
}

/// Sends a four-letter word and returns the reply.
pub(crate) async fn word(member: &ZkServer, word: &str) -> String {
    let (mut stream, mut reply) = (member.connect_duplex(), String::new());
    stream.write_all(word.as_bytes()).await.unwrap();
    with_timeout(stream.read_to_string(&mut reply))
        .await
        .unwrap();
    reply
}

pub(crate) async fn wait_for(what: &str, condition: impl Fn() -> bool) {
    eventually(what, WAIT_TIMEOUT, async || condition().then_some(())).await;
}

pub(crate) async fn wait_deleted(client: &Client, path: &str) {
    let is_deleted = async || client.exists(path).await.unwrap().is_none().then_some(());
    eventually(&format!("{path} is deleted"), WAIT_TIMEOUT, is_deleted).await;
}
