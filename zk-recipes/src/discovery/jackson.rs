//! Deserializers that accept whatever Curator's Jackson mapping accepts.
//!
//! Instances are written by many programs, in many languages. Jackson ignores unknown fields, lets
//! the last duplicate of a field win, and coerces scalars to the field's type. An interop test
//! compares these rules with Curator's.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{Error, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::instance::{ServiceInstance, ServiceType};
use super::uri_spec::{Part, UriSpec};

/// The service types, in the order of their Java ordinals.
const SERVICE_TYPES: [(&str, ServiceType); 4] = [
    ("DYNAMIC", ServiceType::Dynamic),
    ("STATIC", ServiceType::Static),
    ("PERMANENT", ServiceType::Permanent),
    ("DYNAMIC_SEQUENTIAL", ServiceType::DynamicSequential),
];

/// The result of a coercion. The error describes the expected value.
type Coerced<T> = Result<T, &'static str>;

/// Accepts the same documents as Curator. See [`ServiceInstance`](ServiceInstance#reading).
impl<'de, T: Deserialize<'de>> Deserialize<'de> for ServiceInstance<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(InstanceVisitor(PhantomData))
    }
}

struct InstanceVisitor<T>(PhantomData<fn() -> T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for InstanceVisitor<T> {
    type Value = ServiceInstance<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a service instance")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut instance = ServiceInstance::empty();
        while let Some(key) = map.next_key::<String>()? {
            let map = &mut map;
            let key = key.as_str();
            match key {
                "name" => instance.name = field(map, key, string)?.unwrap_or_default(),
                "id" => instance.id = field(map, key, string)?.unwrap_or_default(),
                "address" => instance.address = field(map, key, string)?,
                "port" => instance.port = field(map, key, port)?,
                "sslPort" => instance.ssl_port = field(map, key, port)?,
                "payload" => instance.payload = map.next_value()?,
                "registrationTimeUTC" => {
                    instance.registered_ms = field(map, key, long)?.unwrap_or_default();
                }
                "serviceType" => instance.service_type = field(map, key, service_type)?,
                "uriSpec" => instance.uri_spec = field(map, key, uri_spec)?,
                "enabled" => instance.enabled = field(map, key, boolean)?,
                _ => map.next_value::<IgnoredAny>().map(drop)?,
            }
        }
        Ok(instance)
    }
}

/// Accepts Curator's `{"parts": [..]}` form, or a template string.
impl<'de> Deserialize<'de> for UriSpec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let spec = uri_spec(&Value::deserialize(deserializer)?);
        let spec = spec.map_err(|expected| Error::custom(format_args!("expected {expected}")))?;
        Ok(spec.unwrap_or_default())
    }
}

fn field<'de, A: MapAccess<'de>, T>(
    map: &mut A,
    key: &str,
    coerce: fn(&Value) -> Coerced<T>,
) -> Result<T, A::Error> {
    coerce(&map.next_value()?)
        .map_err(|expected| Error::custom(format_args!("invalid `{key}`: expected {expected}")))
}

fn string(value: &Value) -> Coerced<Option<String>> {
    match value {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text.clone())),
        Value::Bool(_) | Value::Number(_) => Ok(Some(value.to_string())),
        Value::Array(_) | Value::Object(_) => Err("a string"),
    }
}

fn long(value: &Value) -> Coerced<Option<i64>> {
    let number = match value {
        Value::Null => return Ok(None),
        Value::String(text) if matches!(text.trim(), "" | "null") => return Ok(None),
        Value::String(text) => text.trim().parse().ok(),
        Value::Number(number) if number.is_f64() => {
            let is_in_range = |float: &f64| (i64::MIN as f64..=i64::MAX as f64).contains(float);
            // The cast truncates toward zero, as in Java.
            number
                .as_f64()
                .filter(is_in_range)
                .map(|float| float as i64)
        }
        _ => value.as_i64(),
    };
    number.map(Some).ok_or("an integer")
}

/// Java stores any 32-bit integer. Programs use values such as -1 to mean "no port".
fn port(value: &Value) -> Coerced<Option<u16>> {
    let number = long(value)?.map(i32::try_from).transpose();
    let number = number.map_err(|_| "a 32-bit integer")?;
    Ok(number.and_then(|number| number.try_into().ok()))
}

/// The Java fields are primitives, so an explicit `null` means `false`.
fn boolean(value: &Value) -> Coerced<bool> {
    let flag = match value {
        Value::Null => Some(false),
        Value::Number(number) if !number.is_f64() => Some(number.as_i64() != Some(0)),
        Value::String(text) => match text.trim() {
            "true" | "True" | "TRUE" => Some(true),
            "false" | "False" | "FALSE" | "null" | "" => Some(false),
            _ => None,
        },
        _ => value.as_bool(),
    };
    flag.ok_or("a boolean")
}

fn service_type(value: &Value) -> Coerced<ServiceType> {
    let ordinal = match value {
        Value::Null => return Ok(ServiceType::default()),
        Value::String(text) => match text.trim() {
            text if text.starts_with(|c: char| c.is_ascii_digit()) => text.parse().ok(),
            text => SERVICE_TYPES.iter().position(|(name, _)| *name == text),
        },
        _ => value.as_u64().and_then(|ordinal| ordinal.try_into().ok()),
    };
    let found = ordinal.and_then(|ordinal| SERVICE_TYPES.get(ordinal));
    found
        .map(|(_, service_type)| *service_type)
        .ok_or("DYNAMIC, STATIC, PERMANENT or DYNAMIC_SEQUENTIAL")
}

fn uri_spec(value: &Value) -> Coerced<Option<UriSpec>> {
    const EXPECTED: &str = "a URI template, or an object with a list of parts";
    let parts = match value {
        Value::Null => return Ok(None),
        Value::String(text) => return UriSpec::new(text).map(Some).map_err(|_| EXPECTED),
        Value::Object(_) => match &value["parts"] {
            Value::Null => &[][..],
            parts => parts.as_array().ok_or(EXPECTED)?,
        },
        _ => return Err(EXPECTED),
    };
    let parts = parts.iter().filter(|part| !part.is_null()).map(|part| {
        if !part.is_object() {
            return Err(EXPECTED);
        }
        Ok(Part {
            value: string(&part["value"])?.unwrap_or_default(),
            variable: boolean(&part["variable"])?,
        })
    });
    Ok(Some(UriSpec {
        parts: parts.collect::<Coerced<_>>()?,
    }))
}
