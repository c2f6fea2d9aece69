//! Tests for `zk queue PATH retry`.

use serde_json::Value;
use testkit::proxy::{Proxy, RequestFate};
use testkit::wait::with_timeout;
use zk_client::OpCode;
use zk_recipes::DistributedQueue;

use crate::support::{Fixture, Process, words, zk};

/// Returns the data and metadata of the items in a queue.
fn items(fixture: &Fixture, path: &str, kind: &str) -> Vec<[Value; 4]> {
    let peek = fixture.run(&format!(
        "queue {path} --kind {kind} peek --count 99 -o json"
    ));
    let item = |line| {
        let item: Value = serde_json::from_str(line).expect("the line is JSON");
        ["data", "priority", "id", "due"].map(|key| item[key].clone())
    };
    peek.stdout_text().lines().map(item).collect()
}

#[test]
fn retry_keeps_the_data_and_metadata_of_every_kind() {
    let fixture = Fixture::start();
    for (kind, options) in [
        ("plain", ["", ""]),
        ("simple", ["", ""]),
        ("priority", [" --priority 7", " --priority -2"]),
        ("id", [" --id a", " --id b"]),
        ("delay", [" --delay 1ms", " --delay 1h"]),
    ] {
        let (path, dead_path) = (format!("/{kind}"), format!("/{kind}-dead-letters"));
        for (item, option) in ["two\nlines\r\n", "other"].iter().zip(options) {
            fixture.run_ok(&format!(
                "queue {dead_path} --kind {kind} put {item}{option}"
            ));
        }
        let expected = items(&fixture, &dead_path, kind);
        assert_eq!(expected.len(), 2);
        let retry = format!("queue {path} retry");
        fixture.assert_prints(&retry, "2 put back\n");
        assert_eq!(items(&fixture, &path, kind), expected, "{kind}");
        fixture.assert_prints(&format!("ls {dead_path}"), "");
        fixture.assert_prints(&retry, "0 put back\n");
    }
}

#[test]
fn dead_letter_stays_if_it_cannot_be_put_back() {
    for kind in ["plain", "simple"] {
        let fixture = Fixture::start();
        fixture.run_ok("create /q x world:anyone:r");
        fixture.run_ok(&format!("queue /q-dead-letters --kind {kind} put job"));
        let retry = fixture.run(&format!("queue /q --kind {kind} retry"));
        retry.assert_error(1, "(NoAuth)");
        retry.assert_stderr_ends("0 put back; it is safe to rerun the command\n");
        assert_eq!(items(&fixture, "/q-dead-letters", kind).len(), 1);
    }
}

#[test]
fn any_item_node_moves_whole_and_other_children_stay() {
    let fixture = Fixture::start();
    // As from Curator's `putMulti`, and with three failed deliveries.
    let items = b"\0\x01\0\x01\x01\0\0\0\x01a\x01\0\0\0\x01b\x02";
    let failed = [&items[..], b"RDLV\0\0\0\x03", &[0; 16]].concat();
    for data in [&failed[..], b"garbage"] {
        let create = words("create -p -s /q-dead-letters/queue- --file -");
        fixture.zk_with_input(data, &create).assert_exit(0, "");
    }
    fixture.run_ok("create /q-dead-letters/README");
    fixture.assert_prints("queue /q retry", "2 put back\n");
    assert_eq!(fixture.run("get /q/queue-0000000000").stdout, items);
    fixture.assert_prints("get /q/queue-0000000001", "garbage");
    fixture.assert_prints("ls /q-dead-letters", "README\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failures_among_the_dead_letters_do_not_count_in_the_queue() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let queue = DistributedQueue::new(&client, "/q").unwrap();
    let dead_letters = queue.dead_letters();
    dead_letters.put("job").await.unwrap();
    let mut consumer = dead_letters.consume();
    let letter = with_timeout(consumer.next()).await.unwrap().unwrap();
    consumer.close().await.unwrap();
    letter.requeue().await.unwrap();
    fixture.assert_prints("queue /q retry", "1 put back\n");
    let mut consumer = queue.consume();
    let job = with_timeout(consumer.next()).await.unwrap().unwrap();
    assert_eq!(job.attempt(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letter_that_is_claimed_at_the_last_moment_is_left_to_its_consumer() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    // The lock path exists only in the second round.
    for _ in 0..2 {
        fixture.run_ok("queue /q-dead-letters put held");
        let name = fixture.run_ok("ls /q-dead-letters");
        let claim = format!("/q-dead-letters-locks/{}", name.trim());
        fixture.run_ok("queue /q-dead-letters put free");
        let proxy = Proxy::start(fixture.addr);
        // This runs after the retry's reads have been processed, and before its transaction.
        let claim_it = async {
            let create = client.create(&claim, "").with_parents();
            create.await.unwrap();
        };
        let ((), retry) = tokio::join!(
            biased;
            with_timeout(proxy.before_request(OpCode::EXISTS, 1, claim_it)),
            async { Process::spawn(zk(proxy.addr(), &words("queue /q retry"))) },
        );
        let expected = "1 put back, 1 left to their consumers\n";
        retry.wait_for_exit().assert_output(0, expected);
        fixture.assert_prints("queue /q take", "free\n");
        client.delete(&claim).await.unwrap();
        fixture.assert_prints("queue /q-dead-letters take", "held\n");
    }
    let retry = fixture.run("queue /q retry --lock-path /other");
    retry.assert_error(2, "--lock-path cannot be used with retry");
}

#[test]
fn private_dead_letter_stays_private() {
    let fixture = Fixture::start();
    let bob = "--auth digest:bob:secret";
    let letter = "/q-dead-letters/queue-0000000000";
    fixture.run_ok("queue /q-dead-letters put job");
    fixture.run_ok(&format!("{bob} setAcl {letter} auth::cdrwa,ip:127.0.0.1:r"));
    let acl = fixture.run_ok(&format!("{bob} getAcl {letter}"));
    let anonymous = fixture.run("queue /q retry");
    anonymous.assert_error(1, "masks the node's ACL");
    fixture.assert_prints(&format!("{bob} queue /q retry"), "1 put back\n");
    fixture.assert_prints(&format!("{bob} getAcl /q/queue-0000000000"), &acl);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letter_that_arrives_later_stays_even_if_it_sorts_first() {
    let fixture = Fixture::start();
    let put = |item: &str, priority: u8| {
        let queue = "queue /q-dead-letters --kind priority";
        fixture.run_ok(&format!("{queue} put {item} --priority {priority}"));
    };
    put("a", 5);
    put("b", 5);
    let proxy = Proxy::start(fixture.addr);
    let ((), retry) = tokio::join!(
        biased;
        with_timeout(proxy.before_request(OpCode::MULTI, 1, async { put("late", 1) })),
        async { Process::spawn(zk(proxy.addr(), &words("queue /q --kind priority retry"))) },
    );
    retry.wait_for_exit().assert_output(0, "2 put back\n");
    fixture.assert_prints("queue /q --kind priority peek --count 9", "a\nb\n");
}

#[test]
fn concurrent_retries_double_nothing() {
    for kind in ["plain", "simple"] {
        let fixture = Fixture::start();
        let items: String = (0..100).map(|item| format!("{item}\n")).collect();
        let put = format!("queue /q-dead-letters --kind {kind} put");
        fixture
            .zk_with_input(items.as_bytes(), &words(&put))
            .assert_exit(0, "");
        let retry = format!("queue /q --kind {kind} retry");
        for retry in [(); 3].map(|()| fixture.spawn_zk(&words(&retry))) {
            retry.wait_for_exit().assert_exit(0, "");
        }
        fixture.assert_prints(&format!("queue /q --kind {kind} peek --count 999"), &items);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_transaction_neither_loses_nor_doubles_a_dead_letter() {
    let fixture = Fixture::start();
    for fate in [
        RequestFate::Withheld,
        RequestFate::Delivered,
        RequestFate::Deferred,
    ] {
        for nth in 1..=3 {
            let put = fixture.zk_with_input(b"a\nb\nc\n", &words("queue /q-dead-letters put"));
            put.assert_exit(0, "");
            let proxy = Proxy::start(fixture.addr);
            proxy.disconnect_at_request(OpCode::MULTI, nth, fate);
            let retry = Process::spawn(zk(proxy.addr(), &words("queue /q retry")));
            retry.wait_for_exit().assert_output(0, "3 put back\n");
            assert!(proxy.request_count(OpCode::MULTI) <= 5);
            fixture.assert_prints("queue /q take --count 3", "a\nb\nc\n");
            fixture.assert_prints("ls /q", "");
        }
    }
}
