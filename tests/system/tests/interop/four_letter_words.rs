//! Compares the four-letter words of ensemble members with those of Apache ZooKeeper 3.8.0.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use system::mixed::{Kind, MixedEnsemble};
use testkit::apache::Distribution;
use testkit::raw::{RawConnection, four_letter};
use testkit::wait::{blocking, wait_until};
use zk_proto::ErrorCode;

/// The words whose output must have the same form. `hash` and `envi` differ on purpose, and `mntr`
/// is compared by key.
const WORDS: &str = "ruok isro srvr stat cons conf dirs dump wchs wchc wchp gtmk crst srst";

/// The `mntr` keys that Apache ZooKeeper does not have.
const OUR_KEYS: [&str; 4] = [
    "zk_displaced_bytes",
    "zk_slowest_follower_lag",
    "zk_snapshot_error_count",
    "zk_storage_damage_count",
];

/// What the members of one implementation respond, by role.
#[derive(Default)]
struct Responses {
    forms: BTreeMap<(&'static str, &'static str), BTreeSet<String>>,
    mntr_keys: BTreeMap<&'static str, BTreeSet<String>>,
}

/// Returns the distinct lines of `text`, without the parts that vary between runs.
fn form(text: &str) -> BTreeSet<String> {
    let mask = |line: &str| {
        let labels = [
            "Zookeeper version: ",
            " expire at ",
            "dataDir=",
            "dataLogDir=",
        ];
        let end = labels
            .iter()
            .find_map(|label| Some(line.find(label)? + label.len()));
        let tokens =
            line[..end.unwrap_or(line.len())].split_inclusive(|c: char| !c.is_alphanumeric());
        let masked = tokens.map(
            |token| match token.starts_with(|c: char| c.is_ascii_digit()) {
                true => format!("#{}", token.trim_start_matches(char::is_alphanumeric)),
                false => token.to_owned(),
            },
        );
        masked.collect()
    };
    text.split('\n').map(mask).collect()
}

impl Responses {
    fn record(&mut self, role: &'static str, addr: SocketAddr) {
        let mntr = four_letter(addr, "mntr").unwrap();
        let keys = mntr
            .lines()
            .map(|line| line.split('\t').next().unwrap().to_owned());
        self.mntr_keys.insert(role, keys.collect());
        for word in WORDS.split(' ') {
            self.forms
                .insert((role, word), form(&four_letter(addr, word).unwrap()));
        }
    }

    async fn of(kind: Kind, apache: &Distribution) -> Self {
        let mut ensemble = MixedEnsemble::prepare("", Some(apache), 2, 1);
        for member in 0..3 {
            std::fs::write(ensemble.data_dir(member).join("initialize"), "").unwrap();
            ensemble.start_member(member, kind).await;
        }
        assert_eq!(ensemble.wait_all_serving().await, 1);
        let addrs: [SocketAddr; 3] = [0, 1, 2].map(|member| ensemble.addr(member).parse().unwrap());
        let mut responses = blocking(move || {
            // A new leader shows its epoch before any transaction has one.
            let srvr = four_letter(addrs[1], "srvr").unwrap();
            assert!(srvr.contains("00000000\nMode: leader"), "{kind:?}: {srvr}");
            let mut responses = Self::default();
            for (role, addr) in ["follower", "leader", "observer"].into_iter().zip(addrs) {
                let (mut client, _) = RawConnection::session(addr, 20_000).unwrap();
                assert_eq!(client.create(&format!("/{role}"), b"", 1), ErrorCode::OK);
                assert_eq!(client.exists(&format!("/{role}"), true), ErrorCode::OK);
                responses.record(role, addr);
            }
            responses
        })
        .await;
        ensemble.kill(1).await;
        blocking(move || {
            wait_until("the follower stops serving", || {
                four_letter(addrs[0], "isro").unwrap() != "rw"
            });
            responses.record("member without a quorum", addrs[0]);
            responses
        })
        .await
    }
}

#[tokio::test]
#[ignore = "needs Apache ZooKeeper"]
async fn members_respond_like_apache_in_every_role() {
    let distribution = Distribution::from_env().unwrap();
    let apache = Responses::of(Kind::Apache, &distribution).await;
    let ours = Responses::of(Kind::Ours, &distribution).await;
    for (case, expected) in &apache.forms {
        assert_eq!(&ours.forms[case], expected, "{case:?}");
    }
    // We omit some metrics, but one that we report appears in the same roles as in Apache.
    let supported: BTreeSet<_> = ours.mntr_keys.values().flatten().collect();
    for (role, expected) in &apache.mntr_keys {
        let different = ours.mntr_keys[role].symmetric_difference(expected);
        let different: Vec<_> = different
            .filter(|key| supported.contains(key) && !OUR_KEYS.contains(&key.as_str()))
            .collect();
        assert!(different.is_empty(), "{role}: {different:?}");
    }
}
