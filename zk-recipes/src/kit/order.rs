//! Whose turn is it? From the children of a path and the name of our own node, the functions here say whether our node holds,
//! which one other node it has to wait for, or that it is gone.
//!
//! They are pure, and every recipe with a queue uses them. They know names, and times of creation where names do not tell
//! the order; they know no client and no watch. Invariants:
//!
//! * The order is that of creation. It is the same for every client, at any time.
//! * Children that are no contenders never count: one of them would block everybody, or let two clients hold the lock.
//! * Each waiter waits for exactly one node, the last of those that have to go first. So one release wakes one waiter, or those
//!   that may hold together.

use std::collections::BTreeMap;

use zk_proto::Zxid;

use super::names::QUEUEING;
use super::sequence::{self, Sequence};

/// What the nodes of one kind of contender are named, and whom they wait for: this value is the rule of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Role {
    /// What stands before the sequence number at the name's end.
    marker: String,
    /// Whether several of this role hold together.
    shares: bool,
}

impl Role {
    /// Waits for all who came first: a mutex, a writer, a candidate.
    pub(crate) fn exclusive(marker: impl Into<String>) -> Self {
        Self {
            marker: marker.into(),
            shares: false,
        }
    }

    /// Waits for the exclusive ones who came first: a reader.
    pub(crate) fn shared(marker: impl Into<String>) -> Self {
        Self {
            marker: marker.into(),
            shares: true,
        }
    }
}

/// Which children of a path take part, by their names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Contenders {
    own: Role,
    others: Vec<Role>,
    /// Whether no other recipe may use the same path.
    alone: bool,
}

/// When children were created, of those whose [numbers do not tell](Sequence::tells_order).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Czxids(BTreeMap<String, Zxid>);

impl Czxids {
    /// Notes the `czxid` of a child.
    pub(crate) fn learn(&mut self, name: impl Into<String>, czxid: Zxid) {
        self.0.insert(name.into(), czxid);
    }

    /// What was noted last.
    pub(crate) fn get(&self, name: &str) -> Option<Zxid> {
        self.0.get(name).copied()
    }

    /// Forgets all children but these.
    pub(crate) fn retain<'c>(&mut self, children: impl IntoIterator<Item = &'c str>) {
        // Most often there is the own one alone.
        if self.0.len() < 2 {
            return;
        }
        let mut known = std::mem::take(&mut self.0);
        let children = children.into_iter();
        self.0 = children
            .filter_map(|name| known.remove_entry(name))
            .collect();
    }
}

/// The order cannot be told by names: the `czxid` of these children is needed. [Learn](Czxids::learn) it and ask again; one that
/// is not there any more is to be left out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Undecided<'c>(pub(crate) Vec<&'c str>);

/// A node's rank in the order of creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// Created while the parent's counter went up.
    Counted(i32),
    /// Created later. Several of one transaction have their numbers' order, as far as they have one.
    Late(Zxid, u32),
}

/// A contender among others. Of two that somebody gave one rank, the name decides for everybody alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ranked<'c> {
    rank: Rank,
    name: &'c str,
    shares: bool,
}

impl Ranked<'_> {
    fn waits_for(&self, other: &Self) -> bool {
        // A reader with a writer's number is that writer, which goes on as a reader. Neither waits for the other.
        let is_the_same = self.rank == other.rank
            && self.shares != other.shares
            && matches!(self.rank, Rank::Counted(_));
        other < self && !(self.shares && other.shares) && !is_the_same
    }
}

/// A contender's place in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InOrder<'c> {
    pub(crate) name: &'c str,
    /// The place of the last one that it waits for, from 0; `None` for whoever holds.
    pub(crate) waits_for: Option<usize>,
}

impl Contenders {
    /// Those of one role.
    pub(crate) fn of(own: Role) -> Self {
        Self {
            own,
            others: Vec::new(),
            alone: false,
        }
    }

    /// Counts those of another role as well. All sequential children of a path draw from one counter, so they have one order.
    #[must_use]
    pub(crate) fn and(mut self, other: Role) -> Self {
        self.others.push(other);
        self
    }

    /// Refuses to take part behind the nodes of all other known recipes: they and ours do not wait for each other, and both would hold.
    #[must_use]
    pub(crate) fn alone(mut self) -> Self {
        self.alone = true;
        self
    }

    /// Whether no other recipe may use the same path.
    pub(crate) fn is_alone(&self) -> bool {
        self.alone
    }

    /// A child of another recipe, if that must not use the same path, and was there before `mine`. Whoever came second is wrong here,
    /// and whoever holds already goes on.
    pub(crate) fn wrong_beside<'c>(
        &self,
        children: impl IntoIterator<Item = &'c str>,
        mine: &str,
    ) -> Option<&'c str> {
        if !self.alone {
            return None;
        }
        let (_, own) = self.read(mine)?;
        // Where numbers tell no order both are refused.
        let came_first = |other: Sequence| {
            !own.tells_order() || (other.tells_order() && other.number() < own.number())
        };
        let mut strangers = children.into_iter().filter(|name| !self.includes(name));
        strangers.find(|name| {
            let mut known = QUEUEING.iter();
            let other = known.find_map(|marker| sequence::split(name, marker));
            other.is_some_and(|(_, other)| came_first(other))
        })
    }

    /// The marker of our own nodes.
    pub(crate) fn marker(&self) -> &str {
        &self.own.marker
    }

    /// The name of a node of ours in the place of another contender; `None` if that one's number does not tell its place.
    pub(crate) fn in_place_of(&self, name: &str) -> Option<String> {
        let (_, number) = self.read(name)?;
        let marker = self.marker();
        number
            .tells_order()
            .then(|| format!("{marker}{:010}", number.number()))
    }

    /// Whether a child is a node of our own role.
    pub(crate) fn is_own(&self, name: &str) -> bool {
        sequence::split(name, self.marker()).is_some()
    }

    /// Whether the names that a server makes of our marker can be told from others, whatever their number: those of an
    /// empty one, or of dashes, can not, and whoever looked for its own node would never find it.
    pub(crate) fn can_be_told(&self) -> bool {
        let marker = self.marker();
        let read_back = |number: i32| {
            let name = format!("_c_id-{marker}{number:010}");
            sequence::split(&name, marker) == Some(("_c_id-", Sequence::new(number)))
        };
        !marker.contains('/')
            && [0, i32::MAX, -1, i32::MIN + 1, i32::MIN]
                .into_iter()
                .all(read_back)
    }

    /// Whether nobody can come to stand ahead of a contender after its node was created. A writer that goes on as a reader does so, with
    /// a node [in its place](Self::in_place_of).
    pub(crate) fn only_newcomers_join(&self) -> bool {
        let mut roles = std::iter::once(&self.own).chain(&self.others);
        !roles.any(|role| role.shares)
    }

    /// Whether a child takes part.
    pub(crate) fn includes(&self, name: &str) -> bool {
        self.read(name).is_some()
    }

    /// Whether a newcomer of ours would wait for one of these.
    pub(crate) fn keep_waiting<'c>(&self, children: impl IntoIterator<Item = &'c str>) -> bool {
        let mut roles = children.into_iter().filter_map(|name| self.read(name));
        roles.any(|(role, _)| !(role.shares && self.own.shares))
    }

    /// The child's role and number; `None` for a foreign child.
    fn read(&self, name: &str) -> Option<(&Role, Sequence)> {
        std::iter::once(&self.own)
            .chain(&self.others)
            .find_map(|role| Some((role, sequence::split(name, &role.marker)?.1)))
    }

    /// All contenders among `children`, first come first; [`Undecided`], where more than one of them was created after the
    /// parent's counter had come to its end.
    pub(crate) fn in_order<'c>(
        &self,
        children: impl IntoIterator<Item = &'c str>,
        czxids: &Czxids,
    ) -> Result<Vec<InOrder<'c>>, Undecided<'c>> {
        let children = children.into_iter();
        let contenders = children.filter_map(|name| Some((self.read(name)?, name)));
        let mut contenders = ranked(contenders.collect(), czxids)?;
        contenders.sort_unstable();
        let place = |(place, own): (usize, &Ranked<'c>)| InOrder {
            name: own.name,
            waits_for: contenders[..place]
                .iter()
                .rposition(|other| own.waits_for(other)),
        };
        Ok(contenders.iter().enumerate().map(place).collect())
    }

    /// How the node `mine` stands among `children`; [`Undecided`], where it is one of several that were created after the
    /// parent's counter had come to its end.
    pub(crate) fn standing<'c>(
        &self,
        children: impl IntoIterator<Item = &'c str>,
        mine: &str,
        czxids: &Czxids,
    ) -> Result<Assessment<'c>, Undecided<'c>> {
        let own = self.read(mine).map(|(_, number)| number);
        let mut foreign = None;
        let mut there = false;
        let children = children.into_iter();
        let mut contenders = Vec::with_capacity(children.size_hint().0);
        for name in children {
            let Some(read) = self.read(name) else {
                foreign = Some(name);
                continue;
            };
            there |= name == mine;
            // Whoever has a number that tells its rank is ahead of all who have none.
            if read.1.tells_order() || !own.is_some_and(Sequence::tells_order) {
                contenders.push((read, name));
            }
        }
        let contenders = if there {
            ranked(contenders, czxids)?
        } else {
            Vec::new()
        };
        let Some(own) = contenders.iter().find(|other| other.name == mine) else {
            return Ok(Assessment {
                standing: Standing::Vanished,
                position: 0,
                foreign,
            });
        };
        let ahead = contenders.iter().filter(|other| own.waits_for(other));
        let (position, last) = ahead.fold((0, None), |(count, last), other| {
            (count + 1, last.max(Some(other)))
        });
        Ok(Assessment {
            position,
            standing: match last {
                None => Standing::Hold,
                Some(last) => Standing::WaitFor(last.name),
            },
            foreign,
        })
    }
}

fn ranked<'c>(
    contenders: Vec<((&Role, Sequence), &'c str)>,
    czxids: &Czxids,
) -> Result<Vec<Ranked<'c>>, Undecided<'c>> {
    let late = contenders
        .iter()
        .filter(|((_, number), _)| !number.tells_order());
    // One alone is behind all others, whenever it was created.
    if late.clone().count() > 1 {
        let unknown = late.filter(|(_, name)| czxids.get(name).is_none());
        let unknown: Vec<_> = unknown.map(|(_, name)| *name).collect();
        if !unknown.is_empty() {
            return Err(Undecided(unknown));
        }
    }
    let rank = |number: Sequence, name| {
        if number.tells_order() {
            return Rank::Counted(number.number());
        }
        let since_the_last = number.number().wrapping_sub(i32::MAX).cast_unsigned();
        Rank::Late(czxids.get(name).unwrap_or_default(), since_the_last)
    };
    let contenders = contenders.into_iter();
    Ok(contenders
        .map(|((role, number), name)| Ranked {
            rank: rank(number, name),
            name,
            shares: role.shares,
        })
        .collect())
}

/// What a contender has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing<'c> {
    /// Its turn.
    Hold,
    /// Not before this child is gone.
    WaitFor(&'c str),
    /// The own node is not among the children: deleted, or gone with its session.
    Vanished,
}

/// A standing, and what else the list of children told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Assessment<'c> {
    /// What to do.
    pub(crate) standing: Standing<'c>,
    /// How many must go first; 0 where the own node is not there.
    pub(crate) position: usize,
    /// A child that is no contender, if there is one: worth a warning, never waited for.
    pub(crate) foreign: Option<&'c str>,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const A: &str = "_c_ffffffff-0000-4000-8000-000000000000-lock-0000000001";
    const B: &str = "_c_00000000-0000-4000-8000-000000000000-lock-0000000002";
    const C: &str = "lock-0000000003";

    fn locks() -> Contenders {
        Contenders::of(Role::exclusive("lock-"))
    }

    fn told<'c>(queue: Result<Vec<InOrder<'c>>, Undecided<'c>>) -> Vec<&'c str> {
        let queue = queue.expect("names that tell");
        queue.into_iter().map(|contender| contender.name).collect()
    }

    fn mutex(children: &[&'static str], mine: &str) -> Assessment<'static> {
        let found = locks().standing(children.iter().copied(), mine, &Czxids::default());
        found.expect("names that tell")
    }

    #[test]
    fn the_sequence_decides_and_not_the_protected_prefix() {
        let children = [C, B, A];
        assert_eq!(mutex(&children, A).standing, Standing::Hold);
        assert_eq!(mutex(&children, B).standing, Standing::WaitFor(A));
        assert_eq!(mutex(&children, C).standing, Standing::WaitFor(B));
        assert_eq!(mutex(&children, C).position, 2);
        let queue = locks().in_order([C, "x", B, A], &Czxids::default());
        assert_eq!(told(queue), [A, B, C]);
    }

    #[test]
    fn curator_43_foreign_children_are_neither_waited_for_nor_let_in() {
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
            let first = first.standing(names.iter().copied(), A, &Czxids::default());
            let first = first.unwrap();
            assert_eq!(
                (first.standing, first.foreign),
                (Standing::Hold, Some(foreign))
            );
            let second = locks();
            let second = second.standing(names.iter().copied(), B, &Czxids::default());
            assert_eq!(second.unwrap().standing, Standing::WaitFor(A));
        }
    }

    #[test]
    fn whoever_comes_second_to_a_path_of_another_recipe_is_refused() {
        let latches = Contenders::of(Role::exclusive("latch-")).alone();
        let (first, second) = ("_c_a-latch-0000000000", "_c_a-latch-0000000002");
        for (mine, found) in [(first, None), (second, Some(A))] {
            assert_eq!(latches.wrong_beside([first, C, A, second], mine), found);
        }
        let late = "_c_a-latch-2147483647";
        assert_eq!(latches.wrong_beside([late, A], late), Some(A));
        assert_eq!(locks().wrong_beside([first, A], A), None);
        // Whoever waits for latches may stand behind them.
        let respectful = locks().alone();
        assert_eq!(respectful.wrong_beside([first, A], A), Some(first));
        let respectful = respectful.and(Role::exclusive("latch-"));
        assert_eq!(respectful.wrong_beside([first, A], A), None);
        // Of whichever recipe they are.
        for marker in QUEUEING {
            let (before, after) = (
                format!("id-{marker}0000000000"),
                format!("{marker}0000000002"),
            );
            let found = locks().alone();
            let found = found.wrong_beside([&*after, &*before, A], A);
            assert_eq!(found, (marker != "lock-").then_some(&*before));
        }
        for foreign in ["README", "lease-0000000000", "__READ__", "leases"] {
            assert_eq!(locks().alone().wrong_beside([foreign, A], A), None);
        }
    }

    #[test]
    fn curator_211_an_own_node_that_is_not_there_is_never_a_grant() {
        assert_eq!(mutex(&[], A).standing, Standing::Vanished);
        assert_eq!(mutex(&[B, C], A).standing, Standing::Vanished);
        assert_eq!(mutex(&["stray"], "stray").standing, Standing::Vanished);
        assert_eq!(mutex(&["stray"], A).foreign, Some("stray"));
    }

    /// On both servers: 2147483647 is given again and again, and what comes after it in 32 bits in between.
    #[test]
    fn behind_the_last_number_creation_decides() {
        const SENIOR: &str = "_c_ffffffff-0000-4000-8000-000000000000-lock-2147483647";
        const JUNIOR: &str = "_c_00000000-0000-4000-8000-000000000000-lock-2147483647";
        const IN_FLIGHT: &str = "_c_88888888-0000-4000-8000-000000000000-lock--2147483648";
        let locks = locks();
        let children = [JUNIOR, IN_FLIGHT, SENIOR, A];
        let mut czxids = Czxids::default();
        czxids.learn(JUNIOR, Zxid(9));
        assert_eq!(
            locks.standing(children, JUNIOR, &czxids),
            Err(Undecided(vec![IN_FLIGHT, SENIOR]))
        );
        // Whoever was counted does not need to know.
        assert_eq!(mutex(&children, A).standing, Standing::Hold);
        czxids.learn(SENIOR, Zxid(7));
        czxids.learn(IN_FLIGHT, Zxid(8));
        let queue = [A, SENIOR, IN_FLIGHT, JUNIOR];
        assert_eq!(told(locks.in_order(children, &czxids)), queue);
        for pair in queue.windows(2) {
            let found = locks.standing(children, pair[1], &czxids).unwrap();
            assert_eq!(found.standing, Standing::WaitFor(pair[0]));
        }
        // The first one behind the counted ones is last in any case.
        let found = locks.standing([SENIOR, A], SENIOR, &Czxids::default());
        assert_eq!(found.unwrap().standing, Standing::WaitFor(A));
    }

    #[test]
    fn several_of_one_transaction_have_one_order() {
        let (one, two, three) = (
            "b-lock-2147483647",
            "a-lock--2147483648",
            "a-lock--2147483647",
        );
        let mut czxids = Czxids::default();
        for name in [one, two, three] {
            czxids.learn(name, Zxid(5));
        }
        let queue = locks().in_order([three, one, two], &czxids);
        assert_eq!(told(queue), [one, two, three]);
    }

    #[test]
    fn respected_names_share_the_order() {
        let kazoo = "2f3c__lock__0000000001";
        let mine = "_c_00000000-0000-4000-8000-000000000000-lock-0000000002";
        assert_eq!(mutex(&[kazoo, mine], mine).standing, Standing::Hold);
        let both = locks().and(Role::exclusive("__lock__"));
        let assessment = both
            .standing([kazoo, mine], mine, &Czxids::default())
            .unwrap();
        assert_eq!(
            (assessment.standing, assessment.foreign),
            (Standing::WaitFor(kazoo), None)
        );
    }

    #[test]
    fn markers_that_cannot_be_read_back_are_known() {
        for marker in ["lock-", "__lock__", "0", "1-", "é", "-latch"] {
            assert!(
                Contenders::of(Role::exclusive(marker)).can_be_told(),
                "{marker}"
            );
        }
        for marker in ["", "-", "--", "a/b", "/"] {
            assert!(
                !Contenders::of(Role::exclusive(marker)).can_be_told(),
                "{marker}"
            );
        }
    }

    #[test]
    fn a_forged_equal_number_has_one_winner() {
        let (one, two) = ("a-lock-0000000001", "b-lock-0000000001");
        assert_eq!(mutex(&[two, one], one).standing, Standing::Hold);
        assert_eq!(mutex(&[two, one], two).standing, Standing::WaitFor(one));
    }

    fn readers() -> Contenders {
        Contenders::of(Role::shared("__READ__")).and(Role::exclusive("__WRIT__"))
    }

    fn writers() -> Contenders {
        Contenders::of(Role::exclusive("__WRIT__")).and(Role::shared("__READ__"))
    }

    fn standing<'c>(rule: &Contenders, children: &[&'c str], mine: &str) -> (Standing<'c>, usize) {
        let found = rule.standing(children.iter().copied(), mine, &Czxids::default());
        let found = found.expect("names that tell");
        (found.standing, found.position)
    }

    /// kazoo 649: a reader that looked at writers behind it would wait for them, and they for it.
    #[test]
    fn readers_wait_for_the_last_writer_ahead_and_writers_for_whoever_is_ahead() {
        let queue = [
            "r-__READ__0000000001",
            "w-__WRIT__0000000002",
            "r-__READ__0000000003",
            "w-__WRIT__0000000004",
            "r-__READ__0000000005",
            "w-__WRIT__0000000006",
        ];
        for (place, expected) in [
            (0, (Standing::Hold, 0)),
            (1, (Standing::WaitFor(queue[0]), 1)),
            (2, (Standing::WaitFor(queue[1]), 1)),
            (3, (Standing::WaitFor(queue[2]), 3)),
            (4, (Standing::WaitFor(queue[3]), 2)),
            (5, (Standing::WaitFor(queue[4]), 5)),
        ] {
            let rule = if place % 2 == 0 { readers() } else { writers() };
            assert_eq!(standing(&rule, &queue, queue[place]), expected, "{place}");
        }
        let others = ["r-__READ__0000000001", "r-__READ__0000000003"];
        assert_eq!(
            standing(&readers(), &others, others[1]),
            (Standing::Hold, 0)
        );
    }

    /// CURATOR-276, CURATOR-621: a writer that goes on as a reader has a reader's node with its own number.
    #[test]
    fn curator_276_a_writer_that_goes_on_as_a_reader_keeps_its_place() {
        for (writer, reader) in [
            ("a-__WRIT__0000000002", "b-__READ__0000000002"),
            ("b-__WRIT__0000000002", "a-__READ__0000000002"),
        ] {
            let name = readers().in_place_of(writer).expect("a number that tells");
            assert!(reader.ends_with(&name));
            let next = "n-__WRIT__0000000003";
            let both = [next, reader, writer];
            assert_eq!(standing(&readers(), &both, reader).0, Standing::Hold);
            assert_eq!(standing(&writers(), &both, writer).0, Standing::Hold);
            assert_eq!(standing(&writers(), &both, next).1, 2);
            let left = [next, reader];
            assert_eq!(
                standing(&writers(), &left, next),
                (Standing::WaitFor(reader), 1)
            );
        }
    }

    /// There the order is that of creation, and a node that is made later is behind all others.
    #[test]
    fn behind_the_last_number_nobody_takes_the_place_of_another() {
        for name in ["__WRIT__2147483647", "__WRIT__-2147483648", "other"] {
            assert_eq!(readers().in_place_of(name), None);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(testkit::scaled(64, 256)))]

        /// What the queue shows of a contender is what that one finds.
        #[test]
        fn a_queue_is_seen_alike_by_all(numbers in proptest::collection::vec((0..20i32, any::<bool>()), 1..20)) {
            let names: Vec<_> = numbers.iter().enumerate().map(|(at, (number, reads))| {
                format!("{at:02}-{}{number:010}", if *reads { "__READ__" } else { "__WRIT__" })
            }).collect();
            let all = || names.iter().map(String::as_str);
            let queue = readers().in_order(all(), &Czxids::default()).expect("names that tell");
            for own in &queue {
                let rule = if own.name.contains("__READ__") { readers() } else { writers() };
                let found = rule.standing(all(), own.name, &Czxids::default()).expect("names that tell");
                let expected = match own.waits_for {
                    None => Standing::Hold,
                    Some(place) => Standing::WaitFor(queue[place].name),
                };
                prop_assert_eq!(found.standing, expected);
            }
        }

        /// Nodes as a server names them, with its counter anywhere, seen by each of them.
        #[test]
        fn exactly_one_holds_and_nobody_is_watched_twice(
            start in prop_oneof![0..i32::MAX, i32::MAX - 50..=i32::MAX],
            gaps in proptest::collection::vec((1..1000i32, any::<bool>()), 1..40),
            seed: u64,
        ) {
            let (mut counter, mut in_flight) = (start, start);
            let mut czxids = Czxids::default();
            let mut names: Vec<String> = gaps.iter().enumerate().map(|(at, (gap, pipelined))| {
                // What is on its way counts on; what is done does not go beyond the end.
                in_flight = if *pipelined { in_flight } else { counter };
                let name = format!("_c_{:08x}-lock-{in_flight:010}", seed ^ (*gap as u64) ^ ((at as u64) << 32));
                in_flight = in_flight.wrapping_add(*gap);
                counter = counter.saturating_add(*gap);
                czxids.learn(name.as_str(), Zxid(1 + at as i64));
                name
            }).collect();
            let order = names.clone();
            names.rotate_left(seed as usize % gaps.len());
            let locks = locks();
            let all = || names.iter().map(String::as_str);
            prop_assert_eq!(told(locks.in_order(all(), &czxids)), order.iter().collect::<Vec<_>>());
            for (place, mine) in order.iter().enumerate() {
                let found = locks.standing(all(), mine, &czxids).unwrap();
                prop_assert_eq!(found.position, place);
                match place.checked_sub(1) {
                    None => prop_assert_eq!(found.standing, Standing::Hold),
                    Some(before) => prop_assert_eq!(found.standing, Standing::WaitFor(&order[before])),
                }
            }
        }

        #[test]
        fn no_list_of_names_confuses_it(names: Vec<String>, numbers: Vec<i32>) {
            let forged: Vec<_> = numbers.iter().map(|number| format!("lock-{number:010}")).collect();
            let all = || names.iter().chain(&forged).map(String::as_str);
            let locks = locks();
            let mut czxids = Czxids::default();
            while let Err(Undecided(unknown)) = locks.in_order(all(), &czxids) {
                prop_assert!(!unknown.is_empty());
                unknown.iter().for_each(|name| czxids.learn(*name, Zxid(0)));
            }
            prop_assert_eq!(locks.in_order(all(), &czxids).unwrap().len(), forged.len());
            for mine in all() {
                let found = locks.standing(all(), mine, &czxids).unwrap();
                prop_assert_eq!(found.standing == Standing::Vanished, !locks.includes(mine));
            }
        }
    }
}
