//! Running a job once per period with `ScheduledJob`.
//!
//! Replicas are replaced one by one, as in a rolling deploy, and one run fails. Every period still
//! succeeds exactly once.

use std::time::Duration;

use examples::server::Server;
use tokio::sync::watch;
use zk_recipes::jobs::{Guarantee, JobControl, JobStatus, Schedule, ScheduledJob, Timestamp};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const PATH: &str = "/examples/scheduled-job";
const PERIOD: Duration = Duration::from_millis(200);

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    // Do not catch up on the periods since an earlier start of this example.
    let operator = server.client().await?;
    if JobStatus::read(&operator, PATH).await?.is_some() {
        JobControl::new(&operator, PATH)?.skip_backlog().await?;
    }
    let reports = watch::Sender::new(Vec::<Timestamp>::new());
    let start_replica = async |id: String| -> Result<ScheduledJob, BoxError> {
        let client = server.client().await?;
        let reports = reports.clone();
        // Or, for example, `Schedule::cron("30 2 * * *", "Europe/Berlin")`.
        let schedule = Schedule::every(PERIOD)?;
        let builder = ScheduledJob::builder(&client, PATH, schedule, Guarantee::AtLeastOnce);
        Ok(builder.id(&id).start(async move |run| {
            let period = run.scheduled_time();
            let token = run.fencing_token();
            if reports.borrow().len() == 2 && run.attempt() == 1 {
                println!("{id} fails to write the report for {period}");
                return Err("the database is down");
            }
            println!("{id} writes the report for {period} with token {token}");
            reports.send_modify(|reports| reports.push(period));
            Ok(())
        })?)
    };

    let mut replica = start_replica("web-0".into()).await?;
    let mut written = reports.subscribe();
    for version in 1..=3 {
        let new = start_replica(format!("web-{version}")).await?;
        tokio::select! {
            all = written.wait_for(|all| all.len() >= version * 2) => drop(all?),
            // A replica stops by itself if its client fails, as after a rejected login.
            Err(error) = new.stopped() => return Err(error.into()),
        }
        // Lets a run in progress finish.
        std::mem::replace(&mut replica, new).shutdown().await?;
    }
    let status = replica.status().await?.ok_or("no status")?;
    println!("last run: {:?}", status.last_run());
    println!("next run: {}", status.next_run.ok_or("not started")?);
    replica.shutdown().await?;

    let reports = reports.borrow();
    if reports.windows(2).any(|pair| pair[0] + PERIOD != pair[1]) {
        return Err(format!("a period was skipped or repeated: {reports:?}").into());
    }
    println!("correct: {} periods, each written once", reports.len());
    Ok(())
}
