//! A standalone program that benchmarks `zk-client`.
//!
//! `zk-client-probe HOST:PORT WINDOW SECONDS` keeps `WINDOW` requests in flight and prints the
//! result as one line of JSON. It is a separate binary so that its resident memory reflects only
//! the client and the workload. `zk-bench-peers` does the same for the other client libraries.

mod client_load;

use std::error::Error;
use std::time::Duration;

use tokio::task::LocalSet;

use client_load::load;

const PATH: &str = "/zk-bench";

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [addr, window, seconds] = args.as_slice() else {
        return Err("usage: zk-client-probe HOST:PORT WINDOW SECONDS".into());
    };
    let window = window.parse()?;
    let seconds = Duration::try_from_secs_f64(seconds.parse()?)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = LocalSet::new().block_on(&runtime, async {
        let client = zk_client::Client::connect(addr).await?;
        load(window, seconds, async move || {
            Ok(client.get_data(PATH).await?.data.len())
        })
        .await
    })?;
    println!("{result}");
    Ok(())
}
