//! Tests for the recipe commands on a read-only server.

use testkit::proxy::Proxy;

use crate::support::{Fixture, Process, assert_contains, words, zk};

fn read_only_proxy(fixture: &Fixture) -> Proxy {
    let proxy = Proxy::start(fixture.addr);
    proxy.emulate_read_only(true);
    proxy
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for real timeouts"]
async fn timed_wait_names_read_only_server() {
    let fixture = Fixture::start();
    let proxy = read_only_proxy(&fixture);
    let processes = ["barrier /a wait", "queue /a take"].map(|command| {
        let line = format!("--read-only {command} --timeout 5s");
        Process::spawn(zk(proxy.addr(), &words(&line)))
    });
    for process in processes {
        let output = process.wait_for_exit();
        output.assert_error(69, &format!("{} is read-only", proxy.addr()));
        output.assert_stderr_has("run `zk status`");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_does_not_wait_for_status_of_job() {
    let fixture = Fixture::start();
    fixture.run_ok("job /jobs/a pause --create");
    let proxy = read_only_proxy(&fixture);
    let args = words("--read-only explain /jobs");
    let output = Process::spawn(zk(proxy.addr(), &args)).wait_for_exit();
    output.assert_status(0);
    assert_contains(&String::from_utf8_lossy(&output.stdout), "NotReadOnly");
}
