//! Reloading typed settings at runtime with `Configuration`.
//!
//! A service handles each request with the most recent valid settings. An operator first updates
//! two keys atomically and then writes an invalid value. After the service's session expires, the
//! operator corrects the value. The program checks that no response mixes two versions of the
//! settings.

use std::net::SocketAddr;
use std::sync::Arc;

use examples::server::Server;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use zk_recipes::config::Configuration;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const PATH: &str = "/examples/greeter";

/// The service's settings. Each field is stored as JSON in its own child node.
#[derive(Debug, Serialize, Deserialize)]
struct Settings {
    greeting: String,
    language: String,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let client = server.client().await?;
    let operator = server.client().await?;
    if operator.exists(PATH).await?.is_some() {
        operator.delete(PATH).with_children().await?;
    }
    let editor = Configuration::<Settings>::start(&operator, PATH)?;
    editor.initialize(&settings("hello", "English")).await?;

    let config = Configuration::<Settings>::start(&client, PATH)?;
    config.fetch_latest().await?;
    let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
    let address = listener.local_addr()?;
    let mut tasks = JoinSet::new();
    tasks.spawn(serve(listener, config.clone()));
    tasks.spawn(log_changes(config.clone()));
    let mut wait_for = async |expected| {
        tokio::select! {
            requests = request_until(address, expected) => requests,
            // The tasks end only with an error, such as a rejected login.
            Some(ended) = tasks.join_next() => ended?.and(Err("the service has stopped".into())),
        }
    };

    let mut requests = wait_for("hello in English").await?;
    editor
        .update(|current| *current = settings("bonjour", "French"))
        .await?;
    requests += wait_for("bonjour in French").await?;

    // Write invalid JSON: the string is not quoted.
    let language = format!("{PATH}/language");
    operator.set_data(&language, "Italian").await?;
    let mut changes = config.changes();
    while changes
        .next()
        .await
        .ok_or("the configuration was closed")?
        .is_ok()
    {}
    requests += wait_for("bonjour in French").await?;

    server.expire_session(&client);
    let mut transaction = operator.multi();
    transaction.set_data(&language, r#""Italian""#);
    transaction.set_data(format!("{PATH}/greeting"), r#""ciao""#);
    transaction.commit().await?;
    requests += wait_for("ciao in Italian").await?;

    tasks.shutdown().await;
    println!("correct: {requests} requests were each served from a consistent configuration");
    drop((editor, config));
    operator.delete(PATH).with_children().await?;
    operator.close().await?;
    Ok(client.close().await?)
}

fn settings(greeting: &str, language: &str) -> Settings {
    Settings {
        greeting: greeting.to_owned(),
        language: language.to_owned(),
    }
}

/// Accepts connections and sends a greeting to each client.
async fn serve(listener: TcpListener, config: Configuration<Settings>) -> Result<(), BoxError> {
    loop {
        let (mut stream, _) = listener.accept().await?;
        // `get` returns a local snapshot, so the settings cannot change during the request.
        let current: Arc<Settings> = config.get().ok_or("no configuration")?;
        let response = format!("{} in {}", current.greeting, current.language);
        stream.write_all(response.as_bytes()).await?;
    }
}

/// Logs each configuration reload. In a real service, this is also the place to rebuild any state
/// that depends on the settings.
async fn log_changes(config: Configuration<Settings>) -> Result<(), BoxError> {
    let mut changes = config.changes();
    while let Some(settings) = changes.next().await {
        match settings {
            Ok(current) => println!("reloaded: {:?} in {}", current.greeting, current.language),
            Err(error) if error.is_auth_failed() => return Err(error.into()),
            Err(error) => println!("keeping the previous settings: {error}"),
        }
    }
    Ok(())
}

/// Sends requests until the service responds with `expected`. Returns the number of requests sent.
async fn request_until(service: SocketAddr, expected: &str) -> Result<u32, BoxError> {
    for requests in 1.. {
        let mut response = String::new();
        let mut service = TcpStream::connect(service).await?;
        service.read_to_string(&mut response).await?;
        if response == expected {
            return Ok(requests);
        }
        let all = ["hello in English", "bonjour in French", "ciao in Italian"];
        if !all.contains(&&*response) {
            return Err(format!("response mixes two configurations: {response:?}").into());
        }
    }
    Err("the expected response never arrived".into())
}
