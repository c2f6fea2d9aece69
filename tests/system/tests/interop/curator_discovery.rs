//! Compares how Curator and `zk-recipes` read service instances.

use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::java;
use tests::server::{Connect as _, TestServer};
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};

use crate::support::stdout_of;

/// Whole documents, one per line. The first two have the formats of Druid and Spring Cloud.
const DOCUMENTS: &str = r#"{"name":"druid:broker","id":"7f","address":"b1","port":8082,"sslPort":-1,"payload":null,"registrationTimeUTC":1700000000000,"serviceType":"DYNAMIC","uriSpec":null}
{"name":"a/b/c","id":"1","address":"h","port":80,"sslPort":null,"payload":{"@class":"java.util.HashMap","metadata":{}},"uriSpec":{"parts":[{"value":"scheme","variable":true},{"value":"://","variable":false},{"value":"address","variable":true}]}}
{}
null
[]
[{}]
["web","i-1"]
"text"
{} trailing
{}{}
{"port":1,}
{"port":01}
{"port":1,"port":2}
{"port":"x","port":2}
{"Port":1,"isEnabled":false}
{"zone":{"a":[1e999,"\ud800"]}}"#;

const STRINGS: &str = r#"null | "" | " a " | 5 | 1.5 | true | [] | ["a"] | {}"#;
const INTEGERS: &str = r#"null | -1 | 0 | -0 | 80 | 70000 | 2147483648 | 9223372036854775808 | 80.9
    | -0.5 | 8e1 | 1.7e12 | 1e30 | "80" | " 80 " | "+80" | "080" | "-1" | "" | " " | "null" | "80.5"
    | "2147483648" | "x" | true | [80] | {}"#;
const BOOLEANS: &str = r#"null | true | false | "true" | "True" | "FALSE" | "fAlse" | " false " | ""
    | "null" | "no" | "0" | 0 | 1 | -1 | 0.0 | []"#;
const SERVICE_TYPES: &str = r#"null | "STATIC" | "PERMANENT" | "DYNAMIC_SEQUENTIAL" | " STATIC "
    | "static" | "OTHER" | "" | "null" | 1 | 2 | 3 | 4 | -1 | 1.0 | "1" | "01" | "+1" | true"#;
const URI_SPECS: &str = r#"null | {} | [] | 5 | "" | "{scheme}://{ id }/{[}{]}" | "{id" | "id}"
    | "{a{b}}" | "{}" | {"parts":null} | {"parts":[]} | {"parts":{}} | {"parts":""} | {"parts":[null]}
    | {"parts":[{}]} | {"parts":["a"]} | {"parts":[{"value":5,"variable":"false","x":1}],"y":2}
    | {"parts":[{"value":"id","variable":1}]} | {"parts":[{"value":"id","variable":null}]}"#;
const PAYLOADS: &str = r#"null | 5 | 5.5 | 99999999999 | "a" | true | {} | {"a":[1]}
    | ["java.lang.Long",5] | ["java.util.ArrayList",["a"]]"#;

fn documents() -> Vec<String> {
    let mut documents: Vec<_> = DOCUMENTS.lines().map(str::to_owned).collect();
    documents.push("\u{feff}{}".to_owned());
    for (field, values) in [
        ("name", STRINGS),
        ("id", STRINGS),
        ("address", STRINGS),
        ("port", INTEGERS),
        ("sslPort", INTEGERS),
        ("registrationTimeUTC", INTEGERS),
        ("serviceType", SERVICE_TYPES),
        ("enabled", BOOLEANS),
        ("uriSpec", URI_SPECS),
        ("payload", PAYLOADS),
    ] {
        let document = |value: &str| format!(r#"{{"id":"i-1","{field}":{}}}"#, value.trim());
        documents.extend(values.split('|').map(document));
    }
    documents
}

fn read_with_curator(documents: &[String]) -> Vec<Value> {
    let jars = [
        "curator-client.jar",
        "curator-framework.jar",
        "curator-x-discovery.jar",
        "guava.jar",
        "jackson-annotations.jar",
        "jackson-core.jar",
        "jackson-databind.jar",
        "slf4j-api.jar",
    ];
    let mut class_path = java::debian_jars(&jars, "libcurator-discovery-java").unwrap();
    let dir = tempfile::tempdir().unwrap();
    java::compile(&java::source("ReadInstances"), &class_path, dir.path()).unwrap();
    class_path.push(dir.path().to_owned());
    let file = dir.path().join("documents");
    std::fs::write(&file, documents.join("\n")).unwrap();
    let mut command = Command::new(java::runtime().unwrap());
    command.args(java::FAST_STARTUP_FLAGS);
    command.args(["-cp", &java::class_path(&class_path), "ReadInstances"]);
    let parse = |line: &str| serde_json::from_str(line).unwrap();
    stdout_of(command.arg(file)).lines().map(parse).collect()
}

/// Applies our documented differences to the fields that Curator read from the node `web/node`.
fn expected_fields(mut fields: Value) -> Value {
    if fields.is_null() {
        return fields;
    }
    for (field, default) in [("name", "web"), ("id", "node"), ("serviceType", "DYNAMIC")] {
        if fields[field].as_str().is_none_or(str::is_empty) {
            fields[field] = default.into();
        }
    }
    for field in ["port", "sslPort"] {
        let port = fields[field].as_i64();
        fields[field] = json!(port.and_then(|port| u16::try_from(port).ok()));
    }
    fields["uri"] = fields["uri"].as_str().unwrap_or_default().into();
    fields
}

fn actual_fields(instance: &ServiceInstance) -> Value {
    let mut fields = serde_json::to_value(instance).unwrap();
    fields["enabled"] = instance.enabled.into();
    fields["uri"] = instance.uri().unwrap_or_default().into();
    let map = fields.as_object_mut().unwrap();
    map.retain(|field, _| field != "payload" && field != "uriSpec");
    fields
}

#[tokio::test]
#[ignore = "needs Curator"]
async fn instances_are_accepted_and_rejected_as_by_curator() {
    let documents = documents();
    let by_curator = read_with_curator(&documents);
    assert_eq!(by_curator.len(), documents.len());

    let proxy = TestServer::simulated(Duration::from_millis(100)).proxy();
    let client = proxy.client(Duration::from_secs(30)).await;
    let discovery = ServiceDiscovery::new(&client, "/").unwrap();
    client.create("/web/node", "").with_parents().await.unwrap();
    let mut differences = Vec::new();
    for (document, fields) in documents.iter().zip(by_curator) {
        client.set_data("/web/node", document).await.unwrap();
        let found = discovery.instance("web", "node").await;
        let actual = found.map_or(Value::Null, |found| actual_fields(&found.unwrap()));
        let expected = expected_fields(fields);
        if actual != expected {
            differences.push(format!(
                "{document}\n  Curator: {expected}\n  ours: {actual}"
            ));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
