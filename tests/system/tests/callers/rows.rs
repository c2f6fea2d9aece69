//! The mixes of callers, in the terms of [`mix`](crate::mix). Each row is a test.
//!
//! With holds of 20 ms and the default round trip, a mutex grants 45 calls a second.

use crate::mix::Call::{Leases, Lock, Puts, Read, Write};
use crate::mix::{Kind, Recipe, Row};

fn mutex() -> Row {
    Row::new(Recipe::Mutex)
}

fn read_write_lock() -> Row {
    Row::new(Recipe::ReadWriteLock)
}

fn semaphore(limit: u32) -> Row {
    Row::new(Recipe::Semaphore { limit })
}

fn queue(max_items: u32) -> Row {
    Row::new(Recipe::Queue {
        max_items,
        prefetch: 64,
    })
}

/// Defines a test for each row. A line of a row has a kind's name, its call and its options.
macro_rules! rows {
    ($($name:ident: $row:expr => {
        $($kind:ident: $call:expr, $($option:ident $arguments:tt).+;)+
    })+) => {
        pub(crate) const NAMES: &[&str] = &[$(stringify!($name)),+];

        $(#[test]
        fn $name() {
            let kinds = vec![$(Kind::new(stringify!($kind), $call)$(.$option $arguments)+),+];
            crate::check(stringify!($name), Row { kinds, ..$row });
        })+
    };
}

rows! {
    m_under: mutex() => {
        requests: Lock, clients(8).rate(25).own(1000).hold(20);
        job: Lock, every(700).hold(20);
    }

    m_at_capacity: mutex().seconds(12) => {
        requests: Lock, clients(8).rate(42).own(1000).hold(20);
        job: Lock, on("requests").every(700).hold(20);
    }

    m_over_own: mutex() => {
        requests: Lock, clients(8).rate(90).own(500).hold(20);
        job: Lock, on("requests").every(700).hold(20);
        quiet: Lock, rate(2).own(500).hold(20);
    }

    m_over_outer: mutex() => {
        requests: Lock, clients(8).rate(90).outer(500).hold(20);
        job: Lock, on("requests").every(700).hold(20);
        quiet: Lock, rate(2).outer(500).hold(20);
    }

    m_slow_work_outer: mutex().seconds(80) => {
        requests: Lock, rate(8).outer(3000).hold(200);
        job: Lock, on("requests").every(5000).hold(200);
    }

    m_work_too_long: mutex().seconds(20) => {
        requests: Lock, rate(20).outer(200).hold(600);
        job: Lock, on("requests").every(2000).hold(20);
    }

    m_one_client_outer: mutex() => {
        requests: Lock, every(14).outer(500).exact_hold(20);
        job: Lock, on("requests").every(2100).exact_hold(20);
    }

    m_many_clients: mutex().seconds(3) => {
        requests: Lock, clients(40).rate(300).own(500).hold(5);
        job: Lock, on("requests").every(500).hold(5);
    }

    m_busy_client: mutex() => {
        pool: Lock, tasks(20).hold(20);
        quiet: Lock, clients(4).rate(5).own(200).hold(20);
    }

    m_two_timeouts_outer: mutex() => {
        short: Lock, clients(3).rate(30).outer(200).hold(20);
        long: Lock, on("short").clients(3).rate(60).outer(1000).hold(20);
    }

    m_batch_and_requests: mutex() => {
        batch: Lock, burst(40).every(2000).hold(20);
        requests: Lock, on("batch").rate(10).own(200).hold(20);
    }

    m_bursts_outer: mutex() => {
        bursts: Lock, clients(4).burst(80).every(2000).outer(1000).hold(20);
        steady: Lock, on("bursts").clients(4).rate(10).outer(1000).hold(20);
    }

    m_far_client: mutex() => {
        near: Lock, clients(4).rate(60).own(500).hold(20);
        far: Lock, rtt(60).rate(3).own(1000).hold(20);
    }

    m_tries: mutex() => {
        replicas: Lock, clients(5).burst(5).every(230).tries().hold(20);
        tasks: Lock, burst(5).every(170).tries().hold(20);
        waiter: Lock, rate(5).own(500).hold(20);
    }

    m_slow_rivals: mutex().seconds(16) => {
        rivals: Lock, clients(2).tasks(1).hold(500);
        requests: Lock, rate(20).own(200).hold(20);
        job: Lock, on("requests").every(2000).hold(20);
    }

    m_pool_after_stall: mutex() => {
        pool: Lock, tasks(10).own(500).hold(20);
        stall: Lock, every(3000).hold(700);
    }

    rw_read_mostly: read_write_lock() => {
        readers: Read, clients(8).rate(100).own(500).hold(10);
        writers: Write, on("readers").clients(8).rate(5).own(1000).hold(20);
    }

    rw_at_capacity: read_write_lock() => {
        readers: Read, clients(4).rate(80).own(500).hold(10);
        writers: Write, on("readers").clients(4).rate(30).own(500).hold(15);
    }

    rw_reader_pool: read_write_lock() => {
        readers: Read, clients(8).tasks(1).hold(100);
        writer: Write, rate(20).own(1000).hold(5);
    }

    rw_short_write_pool: read_write_lock() => {
        readers: Read, clients(8).tasks(1).hold(100);
        pool: Write, tasks(40).hold(2);
    }

    rw_slow_reader_pool: read_write_lock().seconds(10) => {
        readers: Read, clients(4).tasks(1).hold(300);
        pool: Write, tasks(30).hold(30);
    }

    rw_long_reads: read_write_lock() => {
        readers: Read, clients(8).rate(50).own(1000).hold(100);
        writer: Write, rate(15).own(1000).hold(5);
    }

    rw_long_reads_fleet: read_write_lock() => {
        readers: Read, clients(4).rate(50).own(500).hold(50);
        writers: Write, on("readers").clients(4).rate(25).own(1000).hold(5);
    }

    rw_one_long_reader: read_write_lock().seconds(40) => {
        reader: Read, tasks(1).exact_hold(1000);
        writer: Write, rate(5).own(1500).hold(20);
    }

    rw_two_long_readers: read_write_lock().seconds(20) => {
        readers: Read, clients(2).tasks(1).hold(500);
        writer: Write, rate(5).own(1000).hold(5);
    }

    rw_writer_pool: read_write_lock() => {
        pool: Write, tasks(20).hold(50);
        readers: Read, clients(2).rate(10).own(500).hold(5);
        other: Write, rate(1.5).own(500).hold(5);
    }

    rw_writer_pools: read_write_lock() => {
        pools: Write, clients(4).tasks(8).hold(20);
        readers: Read, clients(4).rate(80).own(500).hold(10);
    }

    rw_write_batch: read_write_lock() => {
        batch: Write, burst(30).every(2000).hold(20);
        readers: Read, clients(4).rate(50).own(200).hold(10);
    }

    rw_batch_long_reads: read_write_lock() => {
        batch: Write, burst(30).every(4000).hold(5);
        readers: Read, clients(4).rate(50).own(500).hold(100);
    }

    rw_over_own: read_write_lock().seconds(4) => {
        writers: Write, clients(10).rate(150).own(1000).hold(10);
        reader: Read, tasks(1).hold(5);
    }

    rw_over_outer: read_write_lock().seconds(4) => {
        writers: Write, clients(20).rate(150).outer(1000).hold(10);
        readers: Read, clients(2).rate(60).outer(1000).hold(5);
    }

    rw_job_among_writers: read_write_lock() => {
        readers: Read, clients(4).rate(40).own(1000).hold(50);
        writers: Write, rate(60).own(500).hold(20);
        job: Write, on("writers").every(700).hold(20);
    }

    rw_far_writer: read_write_lock() => {
        readers: Read, clients(4).rate(50).own(500).hold(10);
        writer: Write, rtt(60).rate(8).own(1000).hold(10);
        tries: Write, burst(4).every(500).tries().hold(10);
    }

    s_fleet: semaphore(50).seconds(1.5) => {
        requests: Leases(1), clients(10).rate(600).own(200).hold(50);
        far: Leases(1), rtt(40).rate(20).own(200).hold(50);
    }

    s_over_own: semaphore(10).seconds(4) => {
        requests: Leases(1), clients(10).rate(200).own(200).hold(100);
        job: Leases(1), on("requests").every(500).hold(100);
        far: Leases(1), rtt(60).tasks(1).hold(100);
    }

    s_over_outer: semaphore(10).seconds(4) => {
        requests: Leases(1), clients(5).rate(200).outer(500).hold(100);
        job: Leases(1), on("requests").every(500).hold(100);
    }

    s_busy_client: semaphore(10).seconds(4) => {
        pool: Leases(1), tasks(40).hold(100);
        quiet: Leases(1), clients(4).rate(10).own(200).hold(100);
    }

    s_many_near: semaphore(10).seconds(4) => {
        requests: Leases(1), clients(6).rate(120).own(200).hold(100);
        many: Leases(5), every(500).own(1000).hold(50);
    }

    s_many_far: semaphore(10) => {
        requests: Leases(1), clients(6).rate(120).own(50).hold(100);
        many: Leases(8), rtt(60).every(1200).own(1000).hold(50);
    }

    s_try_bursts: semaphore(10).seconds(4) => {
        tries: Leases(1), burst(100).every(1000).tries().hold(2);
        steady: Leases(1), clients(3).rate(20).own(200).hold(20);
    }

    s_tries_and_waiter: semaphore(5).seconds(4) => {
        tries: Leases(1), clients(10).rate(150).tries().hold(50);
        waiter: Leases(1), rtt(20).tasks(1).hold(50);
    }

    s_bursts_of_fleet: semaphore(20).seconds(3).rtt(10) => {
        bursts: Leases(1), clients(40).burst(40).every(1000).own(1000).hold(40);
        steady: Leases(1), on("bursts").clients(40).rate(120).outer(1000).hold(40);
    }

    s_holds_end_together: semaphore(10).seconds(24) => {
        pool: Leases(1), clients(30).tasks(1).exact_hold(1000);
        quiet: Leases(1), every(6000).hold(20);
    }

    s_two_limits: semaphore(10).seconds(4) => {
        higher: Leases(1), clients(4).tasks(2).hold(100);
        lower: Leases(1), clients(2).tasks(1).limit(5).hold(100);
    }

    s_two_limits_timed: semaphore(10).seconds(4) => {
        higher: Leases(1), clients(4).rate(50).own(500).hold(100);
        lower: Leases(1), clients(4).rate(30).limit(5).own(500).hold(100);
    }

    s_many_time_out: semaphore(10).seconds(4) => {
        pool: Leases(1), clients(4).tasks(1).hold(2000);
        many: Leases(8), every(400).own(100).hold(50);
        requests: Leases(1), clients(3).rate(30).own(200).hold(50);
    }

    s_convoy: semaphore(20).seconds(3).rtt(6) => {
        requests: Leases(1), clients(30).rate(260).outer(1000).hold(50);
        far: Leases(1), rtt(40).every(500).own(1000).hold(50);
    }

    s_convoy_and_many: semaphore(20).seconds(3).rtt(6) => {
        requests: Leases(1), clients(30).rate(200).outer(1000).hold(50);
        many: Leases(10), every(1000).own(2000).hold(50);
    }

    s_convoy_after_stall: semaphore(20).seconds(4).rtt(6) => {
        requests: Leases(1), clients(100).rate(160).outer(1000).hold(50);
        stall: Leases(20), every(2500).hold(300);
    }

    s_full_fleet: semaphore(20) => {
        pool: Leases(1), clients(60).tasks(1).hold(1000);
        quiet: Leases(1), every(2000).hold(20);
    }

    q_small_limit: queue(10).rtt(10) => {
        producer: Puts(100), every(1000);
    }

    q_near_and_far: queue(100).seconds(2) => {
        near: Puts(300), every(1000);
        far: Puts(300), rtt(40).clients(2).burst(2).every(2000);
    }

    q_lone_producer: queue(100).rtt(20) => {
        producer: Puts(100), every(2000);
    }

    q_many_producers: queue(100).seconds(2) => {
        producers: Puts(50), clients(16).every(125);
        together: Puts(50), on("producers").clients(16).burst(16).every(2000);
    }
}
