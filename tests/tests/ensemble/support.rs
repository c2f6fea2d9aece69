//! Helpers for tests of an in-process `ZkEnsemble`.

use testkit::raw::four_letter;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use zk_client::Client;
use zk_server_lite::{ZkEnsemble, ZkEnsembleBuilder, ZkServer};

pub(crate) fn ensemble_builder() -> ZkEnsembleBuilder {
    testkit::reserve_fds(48);
    ZkEnsemble::builder()
}

pub(crate) async fn start_ensemble(members: usize) -> ZkEnsemble {
    let started = with_timeout(ensemble_builder().members(members).start());
    started.await.unwrap()
}

/// Connects a client that knows only `member`.
pub(crate) async fn connect_to(ensemble: &ZkEnsemble, member: usize) -> Client {
    let server = ensemble.member(member).unwrap();
    Client::connect(server.connect_string()).await.unwrap()
}

/// Sends a four-letter word and returns the reply.
pub(crate) async fn word(member: &ZkServer, word: &'static str) -> String {
    let addr = member.addr().unwrap();
    blocking(move || four_letter(addr, word).unwrap()).await
}

pub(crate) async fn wait_for(what: &str, condition: impl Fn() -> bool) {
    eventually(what, WAIT_TIMEOUT, async || condition().then_some(())).await;
}

pub(crate) async fn wait_deleted(client: &Client, path: &str) {
    let is_deleted = async || client.exists(path).await.unwrap().is_none().then_some(());
    eventually(&format!("{path} is deleted"), WAIT_TIMEOUT, is_deleted).await;
}
