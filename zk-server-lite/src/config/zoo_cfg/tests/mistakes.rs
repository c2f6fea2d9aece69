//! Tests for files as people save them, and for mistakes that would otherwise go unnoticed.

use testkit::saved;

use super::*;

#[test]
fn files_are_read_however_they_were_saved() {
    let dir = tempfile::tempdir().unwrap();
    let dynamic = dir.path().join("members");
    let config = format!(
        "clientPortAddress=127.0.0.1\nclientPort=5\ninitLimit=1\nsyncLimit=1\ndataDir={}\n\
         dynamicConfigFile={}\n",
        config_path(&dir),
        config_path(&dynamic)
    );
    let members = "server.1=a:1:2\nserver.2=b:1:2\nserver.3=c:1:2\n";
    let with_comment = |text: &str| [b"# Z\xfcrich\n", text.as_bytes()].concat();
    let files = |text: &str| {
        saved::on_windows(text)
            .into_iter()
            .chain([with_comment(text)])
    };
    let my_ids = saved::on_windows("\n 1 \n\n").into_iter().cycle();
    for ((config, members), my_id) in files(&config).zip(files(members)).zip(my_ids) {
        std::fs::write(&dynamic, members).unwrap();
        std::fs::write(dir.path().join("myid"), my_id).unwrap();
        let (config, warnings) = read_bytes(&config);
        let config = config.unwrap();
        assert_eq!(warnings, [""; 0]);
        assert_eq!(config.client_address.unwrap().to_string(), "127.0.0.1:5");
        let ensemble = config.ensemble.unwrap();
        assert_eq!(ensemble.local.id.0, 1);
        assert_eq!(ensemble.membership.members().count(), 3);
    }
}

#[test]
fn empty_dynamic_file_does_not_make_a_standalone_server() {
    let dynamic = tempfile::NamedTempFile::new().unwrap();
    let line = format!("dynamicConfigFile={}", config_path(&dynamic));
    let error = parse_with_base(&line).unwrap_err().to_string();
    assert!(error.contains("the file has no server.N line"), "{error}");
}

#[test]
fn known_key_in_another_case_is_refused_with_its_spelling() {
    for (key, correct) in [
        ("clientportaddress", "clientPortAddress"),
        ("DataLogDir", "dataLogDir"),
        ("Server.1", "server.1"),
        ("Zookeeper.forceSync", "forceSync"),
        ("zookeeper.skipAcl", "skipACL"),
        ("metricsProvider.httphost", "metricsProvider.httpHost"),
        (
            "ssl.quorum.keystore.password",
            "ssl.quorum.keyStore.password",
        ),
        ("zkserverlite.sessionsecret", "zkServerLite.sessionSecret"),
        ("clientPortAddress\u{a0}", "clientPortAddress"),
    ] {
        let parsed = parse(&format!("{BASE}{key}=1"));
        let expected = format!("line 4: {key} is not a known key; spell it {correct}");
        assert_eq!(parsed.config.unwrap_err().to_string(), expected);
    }
}

#[test]
fn only_no_turns_off_fsync() {
    for (value, is_on, warns) in [
        ("no", false, false),
        ("yes", true, false),
        ("false", true, true),
        ("NO", true, true),
    ] {
        let (config, warnings) = parse_with_base(&format!("forceSync={value}")).unwrap();
        assert_eq!((config.force_sync, !warnings.is_empty()), (is_on, warns));
    }
}

#[test]
fn odd_directory_is_refused() {
    for key in ["dataDir", "dataLogDir"] {
        for (value, cause) in [
            ("\"/no/data\"", "the quotes"),
            ("'/no/data'", "the quotes"),
            ("~/zk", "not expanded"),
            ("${HOME}/zk", "not expanded"),
            ("/no/$USER/zk", "not expanded"),
            ("/no/$(POD_NAME)", "not expanded"),
            ("/no/data # here", "the comment"),
            ("/no/data\t; here", "the comment"),
            ("/no/däta", "non-ASCII"),
            (r"C:\temp\zk", "a backslash"),
        ] {
            let (config, _) = read_bytes(format!("{BASE}{key}={value}").as_bytes());
            let error = config.unwrap_err().to_string();
            assert!(error.starts_with(&format!("line 4: {key}=")), "{error}");
            assert!(error.contains(cause), "{error}");
        }
    }
    for value in [
        "./data",
        "/o'brien/RUNNER~1",
        r"/d\u00e4ta",
        r"/a\\b",
        "/a b",
        "//host/c$/zk",
        "/zk$",
        "/zk$1",
    ] {
        let (config, warnings) = read_bytes(format!("clientPort=1\ndataDir={value}").as_bytes());
        assert!(config.is_ok() && warnings.is_empty(), "{value}");
    }
}

#[test]
fn odd_directory_with_data_and_relative_path_are_only_warnings() {
    let dir = tempfile::tempdir().unwrap();
    // Apache ZooKeeper decodes the file to the same name.
    let data_dir = dir.path().join("d\u{c3}\u{a4}ta # here");
    let text = format!("clientPort=1\ndataDir={}/däta # here", config_path(&dir));
    std::fs::create_dir_all(data_dir.join("version-2")).unwrap();
    assert!(read_bytes(text.as_bytes()).0.is_err());
    std::fs::write(data_dir.join("version-2/snapshot.0"), "").unwrap();
    let (config, warnings) = read_bytes(text.as_bytes());
    assert_eq!(config.unwrap().data_dir, Some(data_dir));
    assert!(warnings[0].contains("the comment is part of the value"));

    let (_, warnings) = parse_with_base("dataDir=data\n4lw.commands.whitelist=\"*\"").unwrap();
    assert!(warnings[0].to_string().contains("the path is relative"));
    assert!(warnings[1].to_string().ends_with("part of the value"));
}

#[test]
fn flags_without_a_file_keep_all_client_ports_on_the_given_host() {
    let address = "127.0.0.1:5".parse().unwrap();
    let flags = [("secureClientPort".to_owned(), "6".to_owned())];
    let config = from_flags(Path::new("data"), address, &flags)
        .config
        .unwrap();
    assert_eq!(config.client_address, Some(address));
    assert_eq!(config.security.secure_address, Some(with_port(address, 6)));
    assert_eq!(
        (config.purge_interval, config.snap_retain_count),
        (Duration::from_hours(1), 3)
    );
    assert!(from_flags(Path::new("~/zk"), address, &[]).config.is_err());
}
