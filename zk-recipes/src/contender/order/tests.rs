//! Tests of the names and the order of contenders.

use proptest::prelude::*;

use super::*;

const A: &str = "_c_ffffffff-0000-4000-8000-000000000000-lock-0000000001";
const B: &str = "_c_00000000-0000-4000-8000-000000000000-lock-0000000002";
const C: &str = "lock-0000000003";

fn locks() -> QueueRules {
    QueueRules::new(Role::exclusive("lock-"))
}

fn names_of<'c>(queue: Result<Vec<QueueEntry<'c>>, MissingCzxids<'c>>) -> Vec<&'c str> {
    let queue = queue.expect("sequence numbers have not overflowed, or all czxids are known");
    queue.into_iter().map(|contender| contender.name).collect()
}

fn mutex(children: &[&'static str], own_name: &str) -> Assessment<'static> {
    let found = locks().assess(children.iter().copied(), own_name, &Czxids::default());
    found.expect("sequence numbers have not overflowed")
}

#[test]
fn contenders_are_sorted_by_sequence_number_ignoring_uuid() {
    let children = [C, B, A];
    assert_eq!(mutex(&children, A).turn, Turn::Granted);
    assert_eq!(mutex(&children, B).turn, Turn::WaitFor(A));
    assert_eq!(mutex(&children, C).turn, Turn::WaitFor(B));
    assert_eq!(mutex(&children, C).position, 2);
    let queue = locks().sort([C, "x", B, A], &Czxids::default());
    assert_eq!(names_of(queue), [A, B, C]);
}

#[test]
fn curator_43_non_contender_children_are_ignored() {
    for foreign in [
        "0",
        "aaa",
        "lock-",
        "latch-0000000000",
        "lock-0000000000x",
        "lock-000000000",
    ] {
        let children = [foreign, A, B];
        let names = children.to_vec();
        let first = locks();
        let first = first.assess(names.iter().copied(), A, &Czxids::default());
        let first = first.unwrap();
        assert_eq!((first.turn, first.foreign), (Turn::Granted, Some(foreign)));
        let second = locks();
        let second = second.assess(names.iter().copied(), B, &Czxids::default());
        assert_eq!(second.unwrap().turn, Turn::WaitFor(A));
    }
}

#[test]
fn conflict_is_reported_if_other_recipe_joined_first() {
    let latches = QueueRules::new(Role::exclusive("latch-")).reject_other_recipes();
    let (first, second) = ("_c_a-latch-0000000000", "_c_a-latch-0000000002");
    for (own_name, found) in [(first, None), (second, Some(A))] {
        assert_eq!(
            latches.find_conflict([first, C, A, second], own_name),
            found
        );
    }
    let overflowed = "_c_a-latch-2147483647";
    assert_eq!(latches.find_conflict([overflowed, A], overflowed), Some(A));
    assert_eq!(locks().find_conflict([first, A], A), None);
    // Latch nodes no longer conflict once `latch-` is added as a role.
    let strict = locks().reject_other_recipes();
    assert_eq!(strict.find_conflict([first, A], A), Some(first));
    let strict = strict.with_role(Role::exclusive("latch-"));
    assert_eq!(strict.find_conflict([first, A], A), None);
    // A node of any other known recipe is a conflict.
    for lock_name in CONTENDER_NAMES {
        let (before, after) = (
            format!("id-{lock_name}0000000000"),
            format!("{lock_name}0000000002"),
        );
        let found = locks().reject_other_recipes();
        let found = found.find_conflict([&*after, &*before, A], A);
        assert_eq!(found, (lock_name != "lock-").then_some(&*before));
    }
    for foreign in ["README", "lease-0000000000", "__READ__", "leases"] {
        assert_eq!(
            locks()
                .reject_other_recipes()
                .find_conflict([foreign, A], A),
            None
        );
    }
}

#[test]
fn curator_211_lock_is_not_granted_if_own_node_is_missing() {
    assert_eq!(mutex(&[], A).turn, Turn::NodeGone);
    assert_eq!(mutex(&[B, C], A).turn, Turn::NodeGone);
    assert_eq!(mutex(&["stray"], "stray").turn, Turn::NodeGone);
    assert_eq!(mutex(&["stray"], A).foreign, Some("stray"));
}

/// After the sequence counter overflows, Apache ZooKeeper and `zk-server` assign 2147483647 to
/// most new nodes. Other nodes get negative numbers because the counter wraps around.
#[test]
fn contenders_are_sorted_by_czxid_after_sequence_overflow() {
    const SENIOR: &str = "_c_ffffffff-0000-4000-8000-000000000000-lock-2147483647";
    const JUNIOR: &str = "_c_00000000-0000-4000-8000-000000000000-lock-2147483647";
    const IN_FLIGHT: &str = "_c_88888888-0000-4000-8000-000000000000-lock--2147483648";
    let locks = locks();
    let children = [JUNIOR, IN_FLIGHT, SENIOR, A];
    let mut czxids = Czxids::default();
    czxids.insert(JUNIOR, Zxid(9));
    assert_eq!(
        locks.assess(children, JUNIOR, &czxids),
        Err(MissingCzxids(vec![IN_FLIGHT, SENIOR]))
    );
    // A node that was created before the overflow can find its position without czxids.
    assert_eq!(mutex(&children, A).turn, Turn::Granted);
    czxids.insert(SENIOR, Zxid(7));
    czxids.insert(IN_FLIGHT, Zxid(8));
    let queue = [A, SENIOR, IN_FLIGHT, JUNIOR];
    assert_eq!(names_of(locks.sort(children, &czxids)), queue);
    for pair in queue.windows(2) {
        let found = locks.assess(children, pair[1], &czxids).unwrap();
        assert_eq!(found.turn, Turn::WaitFor(pair[0]));
    }
    // If only one node was created after the overflow, it must be last.
    let found = locks.assess([SENIOR, A], SENIOR, &Czxids::default());
    assert_eq!(found.unwrap().turn, Turn::WaitFor(A));
}

#[test]
fn contenders_with_equal_czxid_are_sorted_by_sequence_number() {
    let (one, two, three) = (
        "b-lock-2147483647",
        "a-lock--2147483648",
        "a-lock--2147483647",
    );
    let mut czxids = Czxids::default();
    for name in [one, two, three] {
        czxids.insert(name, Zxid(5));
    }
    let queue = locks().sort([three, one, two], &czxids);
    assert_eq!(names_of(queue), [one, two, three]);
}

#[test]
fn mutex_waits_for_kazoo_node_when_configured_to_recognize_it() {
    let kazoo = "2f3c__lock__0000000001";
    let own_name = "_c_00000000-0000-4000-8000-000000000000-lock-0000000002";
    assert_eq!(mutex(&[kazoo, own_name], own_name).turn, Turn::Granted);
    let both = locks().with_role(Role::exclusive("__lock__"));
    let assessment = both
        .assess([kazoo, own_name], own_name, &Czxids::default())
        .unwrap();
    assert_eq!(
        (assessment.turn, assessment.foreign),
        (Turn::WaitFor(kazoo), None)
    );
}

#[test]
fn lock_names_that_make_node_names_ambiguous_are_rejected() {
    for lock_name in ["lock-", "__lock__", "0", "1-", "é", "-latch"] {
        assert!(
            QueueRules::new(Role::exclusive(lock_name)).has_valid_lock_name(),
            "{lock_name}"
        );
    }
    for lock_name in ["", "-", "--", "a/b", "/"] {
        assert!(
            !QueueRules::new(Role::exclusive(lock_name)).has_valid_lock_name(),
            "{lock_name}"
        );
    }
}

#[test]
fn only_one_contender_wins_if_sequence_numbers_are_equal() {
    let (one, two) = ("a-lock-0000000001", "b-lock-0000000001");
    assert_eq!(mutex(&[two, one], one).turn, Turn::Granted);
    assert_eq!(mutex(&[two, one], two).turn, Turn::WaitFor(one));
}

fn readers() -> QueueRules {
    QueueRules::new(Role::shared("__READ__")).with_role(Role::exclusive("__WRIT__"))
}

fn writers() -> QueueRules {
    QueueRules::new(Role::exclusive("__WRIT__")).with_role(Role::shared("__READ__"))
}

fn assess<'c>(rules: &QueueRules, children: &[&'c str], own_name: &str) -> (Turn<'c>, usize) {
    let found = rules.assess(children.iter().copied(), own_name, &Czxids::default());
    let found = found.expect("sequence numbers have not overflowed");
    (found.turn, found.position)
}

/// Regression test for kazoo issue 649. If a reader waited for writers that joined after it,
/// they would deadlock.
#[test]
fn readers_wait_only_for_earlier_writers() {
    let queue = [
        "r-__READ__0000000001",
        "w-__WRIT__0000000002",
        "r-__READ__0000000003",
        "w-__WRIT__0000000004",
        "r-__READ__0000000005",
        "w-__WRIT__0000000006",
    ];
    for (index, expected) in [
        (0, (Turn::Granted, 0)),
        (1, (Turn::WaitFor(queue[0]), 1)),
        (2, (Turn::WaitFor(queue[1]), 1)),
        (3, (Turn::WaitFor(queue[2]), 3)),
        (4, (Turn::WaitFor(queue[3]), 2)),
        (5, (Turn::WaitFor(queue[4]), 5)),
    ] {
        let rules = if index % 2 == 0 { readers() } else { writers() };
        assert_eq!(assess(&rules, &queue, queue[index]), expected, "{index}");
    }
    let others = ["r-__READ__0000000001", "r-__READ__0000000003"];
    assert_eq!(assess(&readers(), &others, others[1]), (Turn::Granted, 0));
}

/// Regression test for CURATOR-276 and CURATOR-621. When a writer downgrades its lock, it
/// creates a reader node with the same sequence number.
#[test]
fn curator_276_downgraded_writer_keeps_queue_position() {
    for (writer, reader) in [
        ("a-__WRIT__0000000002", "b-__READ__0000000002"),
        ("b-__WRIT__0000000002", "a-__READ__0000000002"),
    ] {
        let name = readers()
            .name_at_position_of(writer)
            .expect("the sequence number has not overflowed");
        assert!(reader.ends_with(&name));
        let next = "n-__WRIT__0000000003";
        let both = [next, reader, writer];
        assert_eq!(assess(&readers(), &both, reader).0, Turn::Granted);
        assert_eq!(assess(&writers(), &both, writer).0, Turn::Granted);
        assert_eq!(assess(&writers(), &both, next).1, 2);
        let left = [next, reader];
        assert_eq!(assess(&writers(), &left, next), (Turn::WaitFor(reader), 1));
    }
}

/// After the sequence counter overflows, nodes are ordered by czxid, so a new node is always
/// last.
#[test]
fn position_cannot_be_shared_after_sequence_overflow() {
    for name in ["__WRIT__2147483647", "__WRIT__-2147483648", "other"] {
        assert_eq!(readers().name_at_position_of(name), None);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(testkit::scaled(64, 256)))]

    #[test]
    fn sort_and_assess_agree_on_every_predecessor(numbers in proptest::collection::vec((0..20i32, any::<bool>()), 1..20)) {
        let names: Vec<_> = numbers.iter().enumerate().map(|(i, (number, is_reader))| {
            format!("{i:02}-{}{number:010}", if *is_reader { "__READ__" } else { "__WRIT__" })
        }).collect();
        let all = || names.iter().map(String::as_str);
        let queue = readers().sort(all(), &Czxids::default()).expect("sequence numbers have not overflowed");
        for own in &queue {
            let rules = if own.name.contains("__READ__") { readers() } else { writers() };
            let found = rules.assess(all(), own.name, &Czxids::default()).expect("sequence numbers have not overflowed");
            let expected = match own.waits_for {
                None => Turn::Granted,
                Some(index) => Turn::WaitFor(queue[index].name),
            };
            prop_assert_eq!(found.turn, expected);
        }
    }

    /// Generates node names as the server would, from an arbitrary initial counter value, and
    /// checks the position that each contender computes.
    #[test]
    fn every_contender_except_first_waits_for_its_predecessor(
        start in prop_oneof![0..i32::MAX, i32::MAX - 50..=i32::MAX],
        gaps in proptest::collection::vec((1..1000i32, any::<bool>()), 1..40),
        seed: u64,
    ) {
        let (mut counter, mut in_flight) = (start, start);
        let mut czxids = Czxids::default();
        let mut names: Vec<String> = gaps.iter().enumerate().map(|(i, (gap, pipelined))| {
            // Numbers assigned to pipelined creates wrap around, while the committed counter
            // saturates at `i32::MAX`.
            in_flight = if *pipelined { in_flight } else { counter };
            let name = format!("_c_{:08x}-lock-{in_flight:010}", seed ^ (*gap as u64) ^ ((i as u64) << 32));
            in_flight = in_flight.wrapping_add(*gap);
            counter = counter.saturating_add(*gap);
            czxids.insert(name.as_str(), Zxid(1 + i as i64));
            name
        }).collect();
        let order = names.clone();
        names.rotate_left(seed as usize % gaps.len());
        let locks = locks();
        let all = || names.iter().map(String::as_str);
        prop_assert_eq!(names_of(locks.sort(all(), &czxids)), order.iter().collect::<Vec<_>>());
        for (index, own_name) in order.iter().enumerate() {
            let found = locks.assess(all(), own_name, &czxids).unwrap();
            prop_assert_eq!(found.position, index);
            let second = index.checked_sub(2).map(|second| order[second].as_str());
            prop_assert_eq!(found.second, second);
            match index.checked_sub(1) {
                None => prop_assert_eq!(found.turn, Turn::Granted),
                Some(before) => prop_assert_eq!(found.turn, Turn::WaitFor(&order[before])),
            }
        }
    }

    #[test]
    fn arbitrary_child_names_are_handled_consistently(names: Vec<String>, numbers: Vec<i32>) {
        let forged: Vec<_> = numbers.iter().map(|number| format!("lock-{number:010}")).collect();
        let all = || names.iter().chain(&forged).map(String::as_str);
        let locks = locks();
        let mut czxids = Czxids::default();
        while let Err(MissingCzxids(unknown)) = locks.sort(all(), &czxids) {
            prop_assert!(!unknown.is_empty());
            unknown.iter().for_each(|name| czxids.insert(*name, Zxid(0)));
        }
        prop_assert_eq!(locks.sort(all(), &czxids).unwrap().len(), forged.len());
        for own_name in all() {
            let found = locks.assess(all(), own_name, &czxids).unwrap();
            prop_assert_eq!(found.turn == Turn::NodeGone, !locks.is_contender(own_name));
        }
    }
}

#[test]
fn parses_server_generated_suffixes() {
    for number in [
        0,
        3,
        999_999_999,
        1_000_000_000,
        i32::MAX,
        i32::MIN,
        -1,
        -999_999_999,
        -1_000_000_000,
    ] {
        let text = format!("{number:010}");
        assert_eq!(Sequence::parse(&text), Some(Sequence(number)), "{text}");
        let name = format!("lock-{text}");
        assert_eq!(split_name(&name, "lock-"), Some(("", Sequence(number))));
    }
    assert_eq!(format!("{:010}", i32::MIN).len(), 11);
}

#[test]
fn rejects_malformed_suffixes() {
    for text in [
        "",
        "-",
        "3",
        "000000003",
        "00000000003",
        "+000000003",
        "2147483648",
        "-2147483649",
        "-0000000003",
        "--00000003",
        "00000 0003",
        "٠٠٠٠٠٠٠٠٠٣",
    ] {
        assert_eq!(Sequence::parse(text), None, "{text}");
    }
    for name in [
        "stray",
        "lock-",
        "lock-x",
        "lock-0000000001-more",
        "lock_0000000001",
    ] {
        assert_eq!(split_name(name, "lock-"), None, "{name}");
    }
}

#[test]
fn split_uses_last_lock_name() {
    let name = "lock-0000000009-lock-0000000002";
    assert_eq!(
        split_name(name, "lock-"),
        Some(("lock-0000000009-", Sequence(2)))
    );
}

#[test]
fn split_handles_lock_name_that_also_appears_in_the_sequence_number() {
    for lock_name in ["0", "00", "5", "10", "1-", "é"] {
        for number in [5, 0, 1_000_000_000, 2_105_500_105, -5, -1_000_000_000] {
            let name = format!("_c_id-x{lock_name}{number:010}");
            let expected = Some(("_c_id-x", Sequence(number)));
            assert_eq!(split_name(&name, lock_name), expected, "{name}");
        }
    }
    assert_eq!(split_name("é000000001", "é"), None);
}

#[test]
fn is_ordered_returns_false_for_max_and_negative_numbers() {
    for (number, expected) in [
        (0, true),
        (i32::MAX - 1, true),
        (i32::MAX, false),
        (i32::MIN, false),
        (-1, false),
    ] {
        assert_eq!(Sequence(number).is_ordered(), expected, "{number}");
    }
}

proptest! {
    #[test]
    fn split_recovers_any_prefix_and_sequence_number(number: i32, prefix in "[a-z_0-9-]{0,45}") {
        let name = format!("{prefix}lock-{number:010}");
        prop_assert_eq!(split_name(&name, "lock-"), Some((prefix.as_str(), Sequence(number))));
    }

    #[test]
    fn split_never_panics(name: String, lock_name in "[a-z-]{1,5}") {
        let _ = split_name(&name, &lock_name);
    }
}
