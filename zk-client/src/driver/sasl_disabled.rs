//! The replacement for `sasl` without the feature, in which configuring SASL is an error.

use crate::core::{LoginError, SaslLogin};
use crate::security::{ConfigError, SaslConfig};

#[derive(Clone, Debug)]
pub(crate) enum Sasl {}

impl Sasl {
    pub(crate) fn new(_: &SaslConfig) -> Result<Self, ConfigError> {
        Err(ConfigError::new(
            "SASL is configured, but this program was built without it; enable the `sasl` or \
             `kerberos` feature of zk-client",
        ))
    }

    pub(crate) async fn start(&self, _host: &str) -> Result<SaslLogin, LoginError> {
        match *self {}
    }
}
