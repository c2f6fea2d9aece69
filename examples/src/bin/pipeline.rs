//! A batch pipeline that combines an election, a queue and barriers. See `src/pipeline.rs`.
//!
//! After the first step, the coordinator crashes and one of the two workers shuts down.

use std::time::Duration;

use examples::pipeline::{BoxError, Pipeline, STEPS, TASKS_PER_STEP, expected_output};
use examples::server::Server;
use tokio::sync::watch;

const TASK_TIME: Duration = Duration::from_millis(50);

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let server = Server::from_args().await?;
    let client = server.client().await?;
    let root = format!("/examples/pipeline/{}", client.session_id());
    let pipeline = Pipeline::new(&client, &root)?;
    pipeline.submit().await?;

    let finished_steps = watch::Sender::new(0);
    let after_steps = async |steps: u64| {
        let mut finished = finished_steps.subscribe();
        drop(finished.wait_for(|finished| *finished >= steps).await);
    };
    let coordinators = async {
        let first = server.client().await?;
        let first_pipeline = Pipeline::new(&first, &root)?;
        tokio::select! {
            result = first_pipeline.coordinate() => result?,
            () = after_steps(1) => println!("the coordinator crashes"),
        }
        first.close().await?;

        let second = server.client().await?;
        Pipeline::new(&second, &root)?.coordinate().await?;
        Ok::<_, BoxError>(second.close().await?)
    };
    let worker = async |id: u32, last_step: u64| {
        let client = server.client().await?;
        let pipeline = Pipeline::new(&client, &root)?;
        pipeline.work(TASK_TIME, after_steps(last_step)).await?;
        println!("worker {id} has shut down");
        Ok::<_, BoxError>(client.close().await?)
    };
    let report = async {
        for step in 0..STEPS {
            let output = pipeline.output(step).await?;
            let progress = pipeline.progress().await?;
            println!("step {step} has the output {output}, and {progress} tasks are finished");
            if output != expected_output(step) {
                return Err(format!("step {step} has a wrong output").into());
            }
            finished_steps.send_replace(step + 1);
        }
        Ok(())
    };
    tokio::try_join!(coordinators, worker(1, 1), worker(2, STEPS), report)?;

    let progress = pipeline.progress().await?;
    if progress != STEPS * TASKS_PER_STEP {
        return Err(format!("the final progress is {progress}").into());
    }
    client.delete(&root).with_children().await?;
    println!("correct: all {progress} tasks have exactly one result");
    Ok(client.close().await?)
}
