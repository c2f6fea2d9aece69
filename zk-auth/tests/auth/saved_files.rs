//! Stores, password files and JAAS files as people save them.

use std::fs;

use tempfile::NamedTempFile;
use zk_auth::jaas::JaasFile;
use zk_auth::tls::Store;

use crate::support::{connect, data, load, settings};

/// Returns `text` with a byte order mark, in UTF-16, and after a blank line.
fn encodings(text: &str) -> Vec<Vec<u8>> {
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    vec![marked.into(), utf16, format!("\n{text}").into()]
}

/// Returns the [`encodings`] of `pem`, and layouts that copying and pasting produces.
pub(crate) fn pem_variants(pem: &str) -> Vec<Vec<u8>> {
    let mut files = encodings(pem);
    for line_end in ["\n    ", " \t\n", "\n\n"] {
        files.push(format!("\n{pem}").replace('\n', line_end).into());
    }
    files.push([b"# Z\xfcrich\n", pem.as_bytes()].concat());
    files
}

#[test]
fn every_ca_of_a_bundle_is_trusted() {
    let [ca, other] =
        ["ca.pem", "other-ca.pem"].map(|name| fs::read_to_string(data(name)).unwrap());
    let mut bundles = pem_variants(&format!("{ca}{other}"));
    // `cat` leaves the second file's mark in the middle.
    bundles.push(format!("\u{feff}{other}\u{feff}{ca}").into());
    let file = NamedTempFile::new().unwrap();
    for (index, bundle) in bundles.iter().enumerate() {
        fs::write(&file, bundle).unwrap();
        let mut client = settings("p256.pem");
        client.trust_store = Store::at(file.path());
        assert!(connect(&client, &settings("p256.pem")).is_ok(), "{index}");
    }
}

#[test]
fn keys_and_password_files_are_read() {
    let [key_file, password_file] = [(); 2].map(|()| NamedTempFile::new().unwrap());
    let mut settings = settings("p256.pem");
    settings.key_store = Store::at(key_file.path());
    settings.key_store.password_file = Some(password_file.path().to_owned());
    let mut passwords = encodings("pässwörd€\n").into_iter().cycle();
    for name in ["p256.pem", "p256-pbes2.pem"] {
        for key in pem_variants(&fs::read_to_string(data(name)).unwrap()) {
            fs::write(&key_file, key).unwrap();
            fs::write(&password_file, passwords.next().unwrap()).unwrap();
            load(&settings);
        }
    }
}

#[test]
fn jaas_file_is_read() {
    let text = "Client {\n  org.apache.zookeeper.server.auth.DigestLoginModule required\n  \
                username=\"bob\" password=\"pässwörd\";\n};\n";
    let expected = JaasFile::parse(text).unwrap().login("Client").unwrap();
    let file = NamedTempFile::new().unwrap();
    let latin1_comment = [b"// Z\xfcrich\n", text.as_bytes()].concat();
    for bytes in encodings(text).into_iter().chain([latin1_comment]) {
        fs::write(&file, bytes).unwrap();
        let login = JaasFile::read(file.path()).unwrap().login("Client");
        assert_eq!(login.unwrap(), expected);
    }
}
