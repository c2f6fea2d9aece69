//! The [`ServiceInstance`] type and its JSON representation. This module performs no I/O.

use std::fmt;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use zk_client::__private::default_wall_clock;
use zk_client::__private::protected::random_id;
use zk_client::ZPath;

use super::uri_spec::UriSpec;
use super::{Service, address};
use crate::error::{Error, ErrorKind};
use crate::znode::child_path;

/// A single instance of a service.
///
/// Instances are serialized in the JSON format that Curator uses.
///
/// ```
/// use zk_recipes::discovery::ServiceInstance;
///
/// let instance = ServiceInstance::<()>::builder("web").id("i-1").address("10.0.0.7").port(8080);
/// let json = serde_json::to_string(&instance.build())?;
/// assert!(json.starts_with(
///     r#"{"name":"web","id":"i-1","address":"10.0.0.7","port":8080,"sslPort":null,"#
/// ));
/// # Ok::<(), serde_json::Error>(())
/// ```
///
/// # Reading
///
/// Any document that Curator reads can be deserialized. Fields may be missing, unknown or `null`,
/// and numbers and booleans may be strings. As in Curator, a missing `enabled` field means `true`,
/// but `"enabled":null` means `false`. A port outside `0..=65535`, such as Druid's
/// `"sslPort":-1`, is read as `None`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ServiceInstance<T = Value> {
    /// The name of the service.
    pub name: String,
    /// The instance id, unique within the service.
    pub id: String,
    /// The IP address or host name, as it was registered. To connect to it, use
    /// [`host`](Self::host) or [`authority`](Self::authority).
    pub address: Option<String>,
    /// The plaintext port.
    pub port: Option<u16>,
    /// The TLS port.
    pub ssl_port: Option<u16>,
    /// Application-defined data.
    pub payload: Option<T>,
    /// The registration time, in milliseconds since the Unix epoch.
    #[serde(rename = "registrationTimeUTC")]
    pub(super) registered_ms: i64,
    /// The registration type, which determines how long the instance stays registered.
    pub service_type: ServiceType,
    /// The URI template that [`uri`](Self::uri) uses to build the instance's URI.
    pub uri_spec: Option<UriSpec>,
    /// Whether clients should use the instance. A disabled instance stays registered.
    ///
    /// This field is serialized only when it is `false`, because Curator versions before 4.0 cannot
    /// parse an instance that contains it.
    #[serde(skip_serializing_if = "is_true")]
    #[doc(alias = "isEnabled")]
    pub enabled: bool,
}

/// The registration type of an instance, which determines how long it stays registered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[non_exhaustive]
pub enum ServiceType {
    /// The instance stays registered until the process unregisters it or exits. If the process is
    /// killed, the instance remains until its session expires.
    #[default]
    Dynamic,
    /// The instance stays registered until the process unregisters it or drops the
    /// [`ServiceRegistration`](crate::discovery::ServiceRegistration). The instance remains if the
    /// process is killed.
    Static,
    /// The instance stays registered until it is explicitly unregistered, regardless of what
    /// happens to the process. Use this for services that are not ZooKeeper clients themselves,
    /// such as a database.
    Permanent,
    /// Like `Dynamic`, but with a sequence number appended to the node name.
    ///
    /// This crate can discover such instances when Java programs register them. It cannot register
    /// them itself, because re-registering after a session expiry would create a duplicate.
    DynamicSequential,
}

/// Formats the type as in a [`UriSpec`], for example `dynamic`.
impl fmt::Display for ServiceType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dynamic => "dynamic",
            Self::Static => "static",
            Self::Permanent => "permanent",
            Self::DynamicSequential => "dynamic_sequential",
        })
    }
}

fn is_true(value: &bool) -> bool {
    *value
}

impl<T> ServiceInstance<T> {
    /// Returns a builder for an instance of the service `name`.
    pub fn builder(name: impl Into<String>) -> ServiceInstanceBuilder<T> {
        ServiceInstanceBuilder {
            instance: Self {
                name: name.into(),
                id: random_id().to_string(),
                registered_ms: to_epoch_millis(default_wall_clock().now()),
                ..Self::empty()
            },
        }
    }

    /// Returns the instance that the document `{}` describes.
    pub(super) fn empty() -> Self {
        Self {
            name: String::new(),
            id: String::new(),
            address: None,
            port: None,
            ssl_port: None,
            payload: None,
            registered_ms: 0,
            service_type: ServiceType::Dynamic,
            uri_spec: None,
            enabled: true,
        }
    }

    /// Returns the registration time, according to the clock of the instance's host.
    #[doc(alias("getRegistrationTimeUTC", "registrationTimeUTC"))]
    pub fn registration_time(&self) -> SystemTime {
        let start = SystemTime::UNIX_EPOCH;
        let since = Duration::from_millis(self.registered_ms.unsigned_abs());
        let time = if self.registered_ms < 0 {
            start.checked_sub(since)
        } else {
            start.checked_add(since)
        };
        // Other clients may write timestamps that this platform's `SystemTime` cannot represent.
        time.unwrap_or(start)
    }

    /// Returns a key that identifies this registration. A restarted process gets a new key even if
    /// it reuses the id.
    pub(super) fn registration_key(&self) -> (&str, i64) {
        (&self.id, self.registered_ms)
    }

    /// Returns the host name or IP address, in the form that `TcpStream::connect((host, port))`
    /// accepts.
    ///
    /// This removes the brackets around an IPv6 address, and takes the IP address from Java's
    /// `name/ip` form. It returns `None` if the address is missing or empty.
    pub fn host(&self) -> Option<String> {
        address::host(self.address.as_deref()?)
    }

    /// Returns the host and the plaintext port for use in a URI, or `None` if either is missing.
    ///
    /// ```
    /// use zk_recipes::discovery::ServiceInstance;
    ///
    /// let instance = ServiceInstance::<()>::builder("web").address("::1").port(8080).build();
    /// assert_eq!(instance.authority().as_deref(), Some("[::1]:8080"));
    /// ```
    pub fn authority(&self) -> Option<String> {
        self.authority_with(self.port?)
    }

    /// Like [`authority`](Self::authority), but with the TLS port.
    pub fn ssl_authority(&self) -> Option<String> {
        self.authority_with(self.ssl_port?)
    }

    fn authority_with(&self, port: u16) -> Option<String> {
        Some(format!("{}:{port}", address::uri_host(&self.host()?)))
    }

    /// Returns the instance's URI, or `None` if it has no [`UriSpec`] or lacks the address for it.
    ///
    /// ```
    /// use zk_recipes::discovery::{ServiceInstance, UriSpec};
    ///
    /// let instance = ServiceInstance::<()>::builder("web").address("10.0.0.7").ssl_port(8443);
    /// let spec = UriSpec::new("{scheme}://{address}:{ssl-port}/api")?;
    /// let instance = instance.uri_spec(spec).build();
    /// assert_eq!(instance.uri().as_deref(), Some("https://10.0.0.7:8443/api"));
    /// # Ok::<(), zk_recipes::Error>(())
    /// ```
    #[doc(alias = "buildUriSpec")]
    pub fn uri(&self) -> Option<String> {
        self.uri_with(|_| None)
    }

    /// Returns the instance's URI, calling `value` to look up custom template variables. See
    /// [`uri`](Self::uri).
    ///
    /// Custom variables take precedence over built-in variables.
    pub fn uri_with(&self, value: impl Fn(&str) -> Option<String>) -> Option<String> {
        let spec = self.uri_spec.as_ref()?;
        spec.expand(|name| value(name).or_else(|| self.variable(name)))
    }

    /// Returns the value of a built-in URI variable.
    fn variable(&self, name: &str) -> Option<String> {
        let number = |number: Option<u16>| number.map(|number| number.to_string());
        match name {
            "scheme" if self.ssl_port.is_some() => Some("https".to_owned()),
            "scheme" => Some("http".to_owned()),
            "name" => Some(self.name.clone()),
            "id" => Some(self.id.clone()),
            "address" => self.address.clone(),
            "port" => number(self.port),
            "ssl-port" => number(self.ssl_port),
            "registration-time-utc" => Some(self.registered_ms.to_string()),
            "service-type" => Some(self.service_type.to_string()),
            _ => None,
        }
    }

    fn map_payload<P>(self, map_payload: impl FnOnce(T) -> P) -> ServiceInstance<P> {
        ServiceInstance {
            name: self.name,
            id: self.id,
            address: self.address,
            port: self.port,
            ssl_port: self.ssl_port,
            payload: self.payload.map(map_payload),
            registered_ms: self.registered_ms,
            service_type: self.service_type,
            uri_spec: self.uri_spec,
            enabled: self.enabled,
        }
    }
}

fn to_epoch_millis(time: SystemTime) -> i64 {
    let millis = |since: Duration| i64::try_from(since.as_millis()).unwrap_or(i64::MAX);
    match time.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(after) => millis(after),
        Err(before) => -millis(before.duration()),
    }
}

/// A builder for a [`ServiceInstance`], created by [`ServiceInstance::builder`].
#[derive(Clone, Debug)]
#[must_use = "builders do nothing unless you call `build`"]
pub struct ServiceInstanceBuilder<T = Value> {
    instance: ServiceInstance<T>,
}

impl<T> ServiceInstanceBuilder<T> {
    /// Sets the instance id, which must be unique within the service. Defaults to a random UUID.
    ///
    /// If a process restarts with the same id, the new instance replaces the old one, and clients
    /// never see the instance disappear.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.instance.id = id.into();
        self
    }

    /// Sets the IP address or host name. If no address or a wildcard address is set, the local
    /// host's address is filled in when the instance is registered.
    pub fn address(mut self, address: impl Into<String>) -> Self {
        self.instance.address = Some(address.into());
        self
    }

    /// Sets the plaintext port.
    pub fn port(mut self, port: u16) -> Self {
        self.instance.port = Some(port);
        self
    }

    /// Sets the TLS port.
    #[doc(alias = "sslPort")]
    pub fn ssl_port(mut self, port: u16) -> Self {
        self.instance.ssl_port = Some(port);
        self
    }

    /// Sets the application-defined payload.
    pub fn payload(mut self, payload: T) -> Self {
        self.instance.payload = Some(payload);
        self
    }

    /// Sets the registration type, which determines how long the instance stays registered.
    /// Defaults to [`ServiceType::Dynamic`].
    #[doc(alias = "serviceType")]
    pub fn service_type(mut self, service_type: ServiceType) -> Self {
        self.instance.service_type = service_type;
        self
    }

    /// Sets the template for the instance's URI.
    #[doc(alias = "uriSpec")]
    pub fn uri_spec(mut self, spec: UriSpec) -> Self {
        self.instance.uri_spec = Some(spec);
        self
    }

    /// Marks the instance as disabled. A disabled instance is still registered, but clients do not
    /// use it.
    #[doc(alias = "enabled")]
    pub fn disabled(mut self) -> Self {
        self.instance.enabled = false;
        self
    }

    /// Sets the registration time. Defaults to the current time.
    #[doc(alias = "registrationTimeUTC")]
    pub fn registration_time(mut self, time: SystemTime) -> Self {
        self.instance.registered_ms = to_epoch_millis(time);
        self
    }

    /// Builds the instance.
    pub fn build(self) -> ServiceInstance<T> {
        self.instance
    }
}

/// A payload in the form `[class name, value]`.
///
/// Java writes this form when the class cannot be inferred from the JSON value alone.
#[derive(Deserialize)]
struct ClassTagged<T>(String, T);

/// Like Jackson, skips a byte order mark and ignores anything after the document.
fn from_json<T: DeserializeOwned>(data: &[u8]) -> serde_json::Result<ServiceInstance<T>> {
    let data = data.trim_prefix("\u{feff}".as_bytes());
    ServiceInstance::deserialize(&mut serde_json::Deserializer::from_slice(data))
}

/// Parses the data of an instance node. Returns `None` if the data is empty.
pub(super) fn deserialize<T: DeserializeOwned>(
    service: &Service,
    id: &str,
    data: &[u8],
) -> Option<Result<ServiceInstance<T>, Error>> {
    if data.is_empty() {
        return None;
    }
    let parsed = from_json(data).or_else(|error| {
        let tagged = from_json::<ClassTagged<T>>(data);
        let tagged =
            tagged.map(|instance| instance.map_payload(|ClassTagged(_class, value)| value));
        tagged.map_err(|_| error)
    });
    Some(match parsed {
        Ok(mut instance) => {
            // Older Curator versions may omit the name and id, so take them from the node's path.
            if instance.name.is_empty() {
                instance.name = service.name.clone();
            }
            if instance.id.is_empty() {
                instance.id = id.to_owned();
            }
            Ok(instance)
        }
        Err(error) => {
            let reason = format!(
                "{error}; use the payload type that the instance was registered with, or register \
                 the instance again"
            );
            Err(Error::new(
                child_path(service.path.as_path(), id),
                ErrorKind::Deserialize(reason.into()),
            ))
        }
    })
}

pub(super) fn serialize<T: Serialize>(
    path: ZPath<'_>,
    instance: &ServiceInstance<T>,
) -> Result<Bytes, Error> {
    let json = serde_json::to_vec(instance);
    json.map(Bytes::from).map_err(|error| {
        let kind = ErrorKind::Serialize(error.to_string().into());
        Error::new(path.as_str(), kind)
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::json;

    use super::*;

    /// Sample output from Curator 5.4.0.
    const FULL: &str = r#"{"name":"web","id":"i-1","address":"10.0.0.1","port":8080,"sslPort":8443,"payload":"hello","registrationTimeUTC":1700000000000,"serviceType":"DYNAMIC","uriSpec":{"parts":[{"value":"scheme","variable":true},{"value":"://","variable":false},{"value":"address","variable":true},{"value":":","variable":false},{"value":"port","variable":true},{"value":"/x","variable":false}]}}"#;
    const SHORT: &str = r#"{"name":"n2","id":"i-2","address":"127.0.0.1","port":null,"sslPort":null,"payload":null,"registrationTimeUTC":1,"serviceType":"DYNAMIC","uriSpec":null}"#;

    fn parse<T: DeserializeOwned>(data: &str) -> Result<ServiceInstance<T>, Error> {
        let service = Service::new(ZPath::new("/services").unwrap(), "web").unwrap();
        deserialize(&service, "i-7", data.as_bytes()).expect("test data is not empty")
    }

    fn time(ms: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(ms)
    }

    #[test]
    fn instance_json_matches_curator() {
        let full = ServiceInstance::builder("web")
            .id("i-1")
            .address("10.0.0.1")
            .port(8080)
            .ssl_port(8443)
            .payload("hello".to_owned())
            .uri_spec(UriSpec::new("{scheme}://{address}:{port}/x").unwrap())
            .registration_time(time(1_700_000_000_000))
            .build();
        assert_eq!(serde_json::to_string(&full).unwrap(), FULL);
        assert_eq!(parse::<String>(FULL).unwrap(), full);
        assert_eq!(full.uri().unwrap(), "https://10.0.0.1:8080/x");
        let short = ServiceInstance::<()>::builder("n2")
            .id("i-2")
            .address("127.0.0.1")
            .registration_time(time(1))
            .build();
        assert_eq!(serde_json::to_string(&short).unwrap(), SHORT);
        assert_eq!(parse::<()>(SHORT).unwrap(), short);
        // An untyped payload round-trips as well.
        for data in [FULL, SHORT] {
            let any = parse::<Value>(data).unwrap();
            assert_eq!(serde_json::to_string(&any).unwrap(), data);
        }
    }

    /// Regression test for CURATOR-394: older Curator clients reject instances that have an
    /// `enabled` field.
    #[test]
    fn curator_394_enabled_is_serialized_only_when_false() {
        // Curator's output with `compatibleSerializationMode` disabled.
        let with = |enabled| {
            let end = format!(r#","enabled":{enabled}}}"#);
            [FULL.strip_suffix('}').unwrap(), &end].concat()
        };
        assert!(parse::<Value>(FULL).unwrap().enabled);
        let enabled = parse::<Value>(&with(true)).unwrap();
        assert_eq!(serde_json::to_string(&enabled).unwrap(), FULL);
        let disabled = parse::<Value>(&with(false)).unwrap();
        assert!(!disabled.enabled);
        assert_eq!(serde_json::to_string(&disabled).unwrap(), with(false));
    }

    #[test]
    fn parser_accepts_missing_null_and_unknown_fields() {
        let minimal = parse::<Value>("{}").unwrap();
        assert_eq!((&*minimal.name, &*minimal.id), ("web", "i-7"));
        assert_eq!(minimal.service_type, ServiceType::Dynamic);
        assert!(minimal.enabled && minimal.uri_spec.is_none() && minimal.payload.is_none());
        let nulls = r#"{"name":null,"id":null,"serviceType":null,"registrationTimeUTC":null,"zone":{"a":[1]},"uriSpec":{}}"#;
        let nulls = parse::<Value>(nulls).unwrap();
        assert_eq!(nulls.registration_time(), time(0));
        assert_eq!(nulls.uri().unwrap(), "");
        let old = r#"{"serviceType":"DYNAMIC_SEQUENTIAL","registrationTimeUTC":-5}"#;
        let old = parse::<()>(old).unwrap();
        assert_eq!(old.service_type, ServiceType::DynamicSequential);
        assert_eq!(to_epoch_millis(old.registration_time()), -5);
        for number in [i64::MIN, i64::MAX] {
            let any = format!(r#"{{"registrationTimeUTC":{number}}}"#);
            let time = to_epoch_millis(parse::<()>(&any).unwrap().registration_time());
            assert!(time == 0 || (time < 0) == (number < 0), "{time}");
        }
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Plain {
        version: String,
        weight: u8,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "@class", rename = "com.example.Details")]
    struct Details {
        version: String,
        weight: u8,
    }

    /// The test data is Curator's output for three payloads: an object, a boxed primitive and an
    /// `ArrayList`.
    #[test]
    fn java_payloads_with_class_names_survive_round_trip() {
        let with = |payload: &str| FULL.replace(r#""hello""#, payload);
        let object = with(r#"{"@class":"com.example.Details","version":"1.2","weight":3}"#);
        let version = "1.2".to_owned();
        let details = parse::<Details>(&object).unwrap();
        assert_eq!(serde_json::to_string(&details).unwrap(), object);
        let plain = parse::<Plain>(&object).unwrap();
        assert_eq!(plain.payload, Some(Plain { version, weight: 3 }));
        let long = with(r#"["java.lang.Long",5]"#);
        assert_eq!(parse::<i64>(&long).unwrap().payload, Some(5));
        let pair = parse::<(String, i64)>(&long).unwrap();
        assert_eq!(serde_json::to_string(&pair).unwrap(), long);
        let list = with(r#"["java.util.ArrayList",["a","b"]]"#);
        let list = parse::<Vec<String>>(&list).unwrap();
        assert_eq!(list.payload.unwrap(), ["a", "b"]);
        let any = parse::<Value>(&long).unwrap();
        assert_eq!(any.payload, Some(json!(["java.lang.Long", 5])));
    }

    #[test]
    fn error_for_invalid_instance_includes_path_and_cause() {
        for (data, reason) in [
            ("on", "expected value at line 1 column 1"),
            (
                r#"{"payload":"hello"}"#,
                "invalid type: string \"hello\", expected u8",
            ),
            (r#"{"port":"http"}"#, "invalid `port`: expected an integer"),
            (
                r#"{"serviceType":"OTHER"}"#,
                "invalid `serviceType`: expected DYNAMIC",
            ),
        ] {
            let error = parse::<u8>(data).unwrap_err();
            assert_matches!(error.kind(), ErrorKind::Deserialize(_));
            let text = error.to_string();
            assert!(text.starts_with("/services/web/i-7: "), "{text}");
            assert!(text.contains(reason), "{text}");
        }
        let service = Service::new(ZPath::new("/services").unwrap(), "web").unwrap();
        assert!(deserialize::<u8>(&service, "i-7", b"").is_none());
    }
}
