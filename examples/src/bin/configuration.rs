//! How does a service take a new configuration without a restart? It follows one in ZooKeeper, and
//! answers each request from the last good value. Customers ask all the time. Meanwhile an operator
//! changes two keys together, writes one that is wrong, and mends it while the service has lost its
//! session. No customer may get an answer that mixes two configurations, or none.
//!
//! Without arguments it starts a server of its own inside this process.

use std::net::SocketAddr;
use std::sync::Arc;

use examples::kill;
use examples::server::Server;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use zk_recipes::Configuration;

type Failure = Box<dyn std::error::Error + Send + Sync>;

const PATH: &str = "/examples/greeter";

/// Each field is a node, which holds JSON.
#[derive(Debug, Serialize, Deserialize)]
struct Settings {
    greeting: String,
    language: String,
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let server = Server::from_arguments().await?;
    let (client, operator) = (server.client().await?, server.client().await?);
    if operator.exists(PATH).await?.is_some() {
        operator.delete(PATH).with_children().await?;
    }
    let desk = Configuration::<Settings>::start(&operator, PATH)?;
    desk.initialize(&settings("hello", "English")).await?;

    let config = Configuration::<Settings>::start(&client, PATH)?;
    config.fetch_latest().await?;
    let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
    let address = listener.local_addr()?;
    let mut tasks = JoinSet::new();
    tasks.spawn(serve(listener, config.clone()));
    tasks.spawn(tell_of_changes(config.clone()));

    let mut asked = ask_until(address, "hello in English").await?;
    desk.update(|now| *now = settings("bonjour", "French"))
        .await?;
    asked += ask_until(address, "bonjour in French").await?;

    // By hand, without the quotation marks that JSON needs.
    let language = format!("{PATH}/language");
    operator.set_data(&language, "Italian").await?;
    let mut changes = config.changes();
    while changes
        .next()
        .await
        .ok_or("the configuration has ended")?
        .is_ok()
    {}
    asked += ask_until(address, "bonjour in French").await?;

    let (session, password) = client.session_credentials().ok_or("no session")?;
    let hosts = server.hosts().split('/').next().unwrap_or_default();
    kill::session(hosts, session, password).await?;
    let mut both = operator.multi();
    both.set_data(&language, r#""Italian""#);
    both.set_data(format!("{PATH}/greeting"), r#""ciao""#);
    both.commit().await?;
    asked += ask_until(address, "ciao in Italian").await?;

    tasks.shutdown().await;
    println!("correct: {asked} requests were answered, each from one configuration");
    drop((desk, config));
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

/// The service.
async fn serve(listener: TcpListener, config: Configuration<Settings>) -> Result<(), Failure> {
    loop {
        let (mut customer, _) = listener.accept().await?;
        // Asks no server, and stays the same for the whole request.
        let now: Arc<Settings> = config.get().ok_or("no configuration")?;
        let answer = format!("{} in {}", now.greeting, now.language);
        customer.write_all(answer.as_bytes()).await?;
    }
}

/// Where a service would build anew what depends on its configuration.
async fn tell_of_changes(config: Configuration<Settings>) -> Result<(), Failure> {
    let mut changes = config.changes();
    while let Some(settings) = changes.next().await {
        match settings {
            Ok(now) => println!("reloaded: {:?} in {}", now.greeting, now.language),
            Err(error) => println!("everything stays as it is: {error}"),
        }
    }
    Ok(())
}

/// Asks until this is the answer; returns how many answers there were.
async fn ask_until(service: SocketAddr, expected: &str) -> Result<u32, Failure> {
    for asked in 1.. {
        let mut answer = String::new();
        let mut service = TcpStream::connect(service).await?;
        service.read_to_string(&mut answer).await?;
        if answer == expected {
            return Ok(asked);
        }
        let all = ["hello in English", "bonjour in French", "ciao in Italian"];
        if !all.contains(&&*answer) {
            return Err(format!("an answer from two configurations: {answer:?}").into());
        }
    }
    Err("no such answer".into())
}
