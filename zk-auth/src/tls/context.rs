//! Loaded stores, and the rustls configurations that use them.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, ConfigSide, DigitallySignedStruct,
    DistinguishedName, Error, ServerConfig, SignatureScheme, WantsVerifier, WantsVersions,
};
use webpki::KeyUsage;

use super::certificate::parse_certificate;
use super::contents::{StoreContents, WRONG_PASSWORD};
use super::crl::{self, Crl};
use super::explain::{Side, explain_certificate};
use super::store::certified_key;
use super::verify::{Trust, check_validity, other, verify_tls12, verify_tls13};
use super::{ClientAuth, Setting, Store, TlsError, TlsSettings, Version};
use crate::{Secret, text_file};

/// The loaded stores of one [`TlsSettings`]. Cheap to clone.
///
/// With [`reload`](TlsSettings::reload), each handshake reads the files and parses them if their
/// contents have changed. If that fails or the new certificate has expired, the previous stores
/// stay in use and a warning is logged. Sessions are never resumed, so every connection is verified
/// against the current trust store.
///
/// The [CRL file](TlsSettings::crl_file) is reloaded too, but has no such fallback, which could
/// hide a revocation: while it is unusable, every peer's certificate is rejected.
///
/// ```no_run
/// use zk_auth::tls::{Store, TlsContext, TlsSettings};
///
/// let mut settings = TlsSettings::default();
/// settings.key_store = Store::at("server.p12");
/// settings.key_store.password = Some("changeit".into());
/// settings.trust_store = Store::at("ca.pem");
/// let config = TlsContext::load(&settings)?.server_config()?;
/// # Ok::<(), zk_auth::tls::TlsError>(())
/// ```
#[derive(Debug, Clone)]
pub struct TlsContext(Arc<Stores>);

#[derive(Debug)]
struct Stores {
    settings: TlsSettings,
    provider: Arc<CryptoProvider>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The outcome of the last read, so that each change is parsed and logged once.
    last_read: Result<Files, String>,
    loaded: Arc<Loaded>,
    /// The same for the CRL file, so that an unusable store does not hold back a revocation.
    last_crl_read: Result<Option<File>, String>,
    crls: Result<Arc<[Crl]>, String>,
}

/// The contents of every file that the settings name.
#[derive(Debug, PartialEq)]
struct Files {
    key_store: Option<File>,
    key_file: Option<File>,
    trust_store: Option<File>,
}

#[derive(Debug, PartialEq)]
struct File {
    name: String,
    setting: Setting,
    contents: Secret,
    password: Secret,
}

#[derive(Debug)]
struct Loaded {
    key: Option<Arc<CertifiedKey>>,
    trust: Trust,
}

impl Loaded {
    fn has_expired(&self) -> bool {
        let leaf = (self.key.as_ref()).and_then(|key| parse_certificate(&key.cert[0]).ok());
        let validity = leaf.map(|leaf| check_validity(&leaf, UnixTime::now()));
        matches!(validity, Some(Err(CertificateError::ExpiredContext { .. })))
    }
}

impl TlsContext {
    /// Reads the stores, with blocking I/O.
    ///
    /// Uses the process's default crypto provider if one is installed, and `ring` otherwise.
    ///
    /// # Errors
    ///
    /// Fails if a store is unreadable or lacks what it should contain, if a password is wrong, or
    /// if the key does not match its certificate.
    pub fn load(settings: &TlsSettings) -> Result<Self, TlsError> {
        let provider = crypto_provider(&settings.cipher_suites)?;
        let files = Files::read(settings)?;
        let crl_file = File::read_crls(settings)?;
        let state = Mutex::new(State {
            loaded: Arc::new(files.parse(&provider)?),
            last_read: Ok(files),
            crls: Ok(parse_crls(crl_file.as_ref())?),
            last_crl_read: Ok(crl_file),
        });
        let settings = settings.clone();
        Ok(Self(Arc::new(Stores {
            settings,
            provider,
            state,
        })))
    }

    /// Returns a configuration for the connecting side.
    ///
    /// # Errors
    ///
    /// Fails without a trust store, or if no cipher suite fits the protocol versions.
    pub fn client_config(&self) -> Result<ClientConfig, TlsError> {
        self.require_trust_store()?;
        let mut config = self
            .with_versions(ClientConfig::builder_with_provider)?
            .dangerous()
            .with_custom_certificate_verifier(self.0.clone())
            .with_client_cert_resolver(self.0.clone());
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// Returns a configuration for the accepting side.
    ///
    /// # Errors
    ///
    /// Fails if a store that this side needs is not set, or if no cipher suite fits the protocol
    /// versions.
    pub fn server_config(&self) -> Result<ServerConfig, TlsError> {
        if self.0.settings.key_store.location.is_none() {
            return Err(TlsError::new(Setting::KeyStore, "no key store configured"));
        }
        if self.0.settings.client_auth != ClientAuth::None {
            self.require_trust_store()?;
        }
        let mut config = self
            .with_versions(ServerConfig::builder_with_provider)?
            .with_client_cert_verifier(self.0.clone())
            .with_cert_resolver(self.0.clone());
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Checks that the chain of a connecting peer is valid for `host`, a name or an IP address.
    ///
    /// # Errors
    ///
    /// Fails if it is not. No DNS lookup is involved (CVE-2026-24281).
    pub fn verify_client_host(
        &self,
        chain: &[CertificateDer<'_>],
        host: &str,
    ) -> Result<(), Error> {
        let (leaf, issuers) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let name = ServerName::try_from(host).map_err(|_| Error::UnsupportedNameType)?;
        let usage = KeyUsage::client_auth();
        Ok((self.0).verify(leaf, issuers, usage, Some(&name), UnixTime::now())?)
    }

    /// Checks that this context would accept the certificate of a `peer` that is on `side`.
    ///
    /// # Errors
    ///
    /// Returns the cause and remedy if it would not.
    pub fn verify_certificate_of(&self, peer: &Self, side: Side) -> Result<(), String> {
        let usage = match side {
            Side::Client if self.0.settings.client_auth == ClientAuth::None => return Ok(()),
            Side::Client => KeyUsage::client_auth(),
            Side::Server => KeyUsage::server_auth(),
        };
        let key = &peer.0.current().key;
        let chain = key.as_ref().and_then(|key| key.cert.split_first());
        let (leaf, issuers) = chain.ok_or("no key store configured")?;
        let verified = self.0.verify(leaf, issuers, usage, None, UnixTime::now());
        verified.map_err(|reason| explain_certificate(&reason))
    }

    fn require_trust_store(&self) -> Result<(), TlsError> {
        match self.0.settings.trust_store.location {
            Some(_) => Ok(()),
            None => Err(TlsError::new(
                Setting::TrustStore,
                "no trust store configured",
            )),
        }
    }

    fn with_versions<S: ConfigSide>(
        &self,
        builder: fn(Arc<CryptoProvider>) -> ConfigBuilder<S, WantsVersions>,
    ) -> Result<ConfigBuilder<S, WantsVerifier>, TlsError> {
        let allowed = &self.0.settings.versions;
        let versions = allowed.iter().map(|version| match version {
            Version::Tls12 => &TLS12,
            Version::Tls13 => &TLS13,
        });
        let builder = builder(Arc::clone(&self.0.provider));
        (builder.with_protocol_versions(&versions.collect::<Vec<_>>())).map_err(|error| {
            let message = format!("cannot use the TLS versions {allowed:?}: {error}");
            TlsError::new(Setting::Algorithms, message)
        })
    }
}

/// Chooses the crypto provider explicitly. rustls' own selection panics unless exactly one provider
/// is compiled in, which depends on the features that other crates enable.
fn crypto_provider(cipher_suites: &[String]) -> Result<Arc<CryptoProvider>, TlsError> {
    let provider = CryptoProvider::get_default().cloned();
    #[cfg(feature = "ring")]
    #[allow(
        deprecated,
        reason = "`ring` lacks post-quantum key exchange, but AWS-LC takes minutes to compile"
    )]
    let provider = provider.or_else(|| Some(rustls::crypto::ring::default_provider().into()));
    let mut provider = provider.ok_or_else(|| {
        let message = "no TLS crypto provider is installed; call CryptoProvider::install_default() \
            first, or enable the `rustls` feature of zk-client";
        TlsError::new(Setting::Algorithms, message)
    })?;
    if cipher_suites.is_empty() {
        return Ok(provider);
    }
    let iana_name = |suite: &rustls::SupportedCipherSuite| {
        format!("{:?}", suite.suite()).replace("TLS13_", "TLS_")
    };
    let suites = &mut Arc::make_mut(&mut provider).cipher_suites;
    let supported: Vec<_> = suites.iter().map(iana_name).collect();
    suites.retain(|suite| cipher_suites.contains(&iana_name(suite)));
    if suites.is_empty() {
        let supported = supported.join(",");
        let message = format!("none of the cipher suites is supported; choose from {supported}");
        return Err(TlsError::new(Setting::Algorithms, message));
    }
    Ok(provider)
}

impl Files {
    fn read(settings: &TlsSettings) -> Result<Self, TlsError> {
        let (key_store, trust_store) = (&settings.key_store, &settings.trust_store);
        let read = |path: Option<&Path>, store, setting| {
            path.map(|path| File::read(path, store, setting))
                .transpose()
        };
        let location = trust_store.location.as_deref();
        let trust_store = read(location, trust_store, Setting::TrustStore)?;
        // OpenSSL reads CRLs from its trust store, so the operator may expect that here.
        if let Some(file) = trust_store.as_ref().filter(|_| settings.crl_file.is_none())
            && String::from_utf8_lossy(file.contents.expose()).contains("BEGIN X509 CRL")
        {
            return Err(file.error("its CRLs would be ignored; set it as the CRL file too"));
        }
        Ok(Self {
            trust_store,
            key_store: read(key_store.location.as_deref(), key_store, Setting::KeyStore)?,
            key_file: read(settings.key_file.as_deref(), key_store, Setting::KeyStore)?,
        })
    }

    fn parse(&self, provider: &CryptoProvider) -> Result<Loaded, TlsError> {
        let algorithms = provider.signature_verification_algorithms;
        let trust = match &self.trust_store {
            None => Trust::new(Vec::new(), algorithms).expect("an empty trust store is valid"),
            Some(file) => match file.parse()?.trusted {
                trusted if trusted.is_empty() => {
                    return Err(file.error(
                        "no trusted certificates found; add the CA, with `keytool -importcert` \
                         unless this is a PEM file",
                    ));
                }
                trusted => Trust::new(trusted, algorithms).map_err(|error| file.error(&error))?,
            },
        };
        let key = match (&self.key_store, &self.key_file) {
            (None, None) => None,
            (None, Some(file)) => {
                return Err(file.error("the key has no certificate; set the certificate file"));
            }
            (Some(store), key_file) => Some(load_key(store, key_file.as_ref(), provider)?.into()),
        };
        Ok(Loaded { key, trust })
    }
}

fn parse_crls(file: Option<&File>) -> Result<Arc<[Crl]>, TlsError> {
    let Some(file) = file else {
        return Ok(Arc::default());
    };
    let crls = crl::parse(file.contents.expose());
    crls.map(Arc::from).map_err(|error| file.error(&error))
}

fn load_key(
    store: &File,
    key_file: Option<&File>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, TlsError> {
    let contents = store.parse()?;
    if contents.key_count > 1 {
        let count = contents.key_count;
        return Err(store.error(&format!(
            "found {count} private keys; export one with `keytool -importkeystore -srcalias NAME`"
        )));
    }
    let key = match key_file {
        Some(file) => file.parse()?.key,
        None => contents.key,
    };
    let file = key_file.unwrap_or(store);
    let key = key.ok_or_else(|| file.error("no private key found; add it to this file"))?;
    let key = certified_key(contents.chain, key, provider).map_err(|error| file.error(&error))?;
    // Not an error, because the clock may be wrong and some peers do not check.
    if let Ok(leaf) = parse_certificate(&key.cert[0])
        && let Err(reason) = check_validity(&leaf, UnixTime::now())
    {
        let reason = explain_certificate(&reason);
        tracing::warn!(
            "peers will reject the certificate in {}: {reason}",
            store.name
        );
    }
    Ok(key)
}

impl File {
    fn read_crls(settings: &TlsSettings) -> Result<Option<Self>, TlsError> {
        let read = |path| Self::read(path, &Store::default(), Setting::Crl);
        settings.crl_file.as_deref().map(read).transpose()
    }

    fn read(path: &Path, store: &Store, setting: Setting) -> Result<Self, TlsError> {
        let read = |path: &Path, what| {
            // No binary store starts like a byte order mark.
            text_file::read(path).map(Secret::from).map_err(|error| TlsError {
                message: format!(
                    "{}: failed to read the {what}: {error}; check the path and its permissions",
                    path.display()
                ),
                io_cause: Some(Arc::new(error)),
                setting,
            })
        };
        let password = match &store.password_file {
            Some(file) => {
                let text = read(file, "password file")?;
                let mut lines = text.expose().split(|byte| b"\r\n".contains(byte));
                let line = lines.find(|line| !line.is_empty());
                line.unwrap_or_default().to_vec().into()
            }
            None => store.password.clone().unwrap_or_else(|| "".into()),
        };
        let what = match setting {
            Setting::TrustStore => "trust store",
            Setting::Crl => "CRL file",
            _ => "key store",
        };
        Ok(Self {
            contents: read(path, what)?,
            name: path.display().to_string(),
            setting,
            password,
        })
    }

    fn parse(&self) -> Result<StoreContents, TlsError> {
        let password = String::from_utf8_lossy(self.password.expose());
        StoreContents::parse(self.contents.expose(), &password).map_err(|error| {
            self.error(if error == WRONG_PASSWORD && password.is_empty() {
                "the file is encrypted, but no password is set for it"
            } else {
                &error
            })
        })
    }

    fn error(&self, reason: &str) -> TlsError {
        TlsError::new(self.setting, format!("{}: {reason}", self.name))
    }
}

impl Stores {
    fn current(&self) -> Arc<Loaded> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&state.loaded)
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        usage: KeyUsage,
        name: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let (loaded, crls) = {
            let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
            (Arc::clone(&state.loaded), state.crls.clone())
        };
        let crls = crls.map_err(|error| other(format!("cannot check for revocation: {error}")))?;
        loaded.trust.verify(leaf, issuers, usage, name, &crls, now)
    }

    /// Reloads the stores if they have changed.
    ///
    /// Comparing contents rather than timestamps also detects a replaced symbolic link, which is
    /// how Kubernetes updates a secret.
    fn refresh(&self) -> Arc<Loaded> {
        if !self.settings.reload {
            return self.current();
        }
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let read = Files::read(&self.settings).map_err(|error| error.message);
        if read != state.last_read {
            let files = read.as_ref().map_err(String::clone);
            match files.and_then(|files| files.parse(&self.provider).map_err(|error| error.message))
            {
                Ok(loaded) if loaded.has_expired() && !state.loaded.has_expired() => {
                    tracing::warn!("the new TLS certificate has expired; keeping the old stores");
                }
                Ok(loaded) => {
                    tracing::info!("reloaded the TLS key store and trust store");
                    state.loaded = Arc::new(loaded);
                }
                Err(error) => {
                    tracing::warn!(
                        error,
                        "failed to reload the TLS stores; keeping the old ones"
                    );
                }
            }
            state.last_read = read;
        }
        let read = File::read_crls(&self.settings).map_err(|error| error.message);
        if read != state.last_crl_read {
            let file = read.as_ref().map_err(String::clone);
            state.crls =
                file.and_then(|file| parse_crls(file.as_ref()).map_err(|error| error.message));
            match &state.crls {
                Ok(_) => tracing::info!("reloaded the CRL file"),
                Err(error) => tracing::error!(
                    error,
                    "failed to reload the CRL file; rejecting all certificates until it is fixed"
                ),
            }
            state.last_crl_read = read;
        }
        Arc::clone(&state.loaded)
    }
}

/// Implements the methods that the two verifier traits have in common.
macro_rules! verify_handshake_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.provider.signature_verification_algorithms;
            verify_tls12(message, certificate, signed, algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.provider.signature_verification_algorithms;
            verify_tls13(message, certificate, signed, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            let algorithms = &self.provider.signature_verification_algorithms;
            algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Stores {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let name = self.settings.verify_hostname.then_some(name);
        self.refresh();
        self.verify(leaf, issuers, KeyUsage::server_auth(), name, now)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_handshake_signatures!();
}

impl ClientCertVerifier for Stores {
    fn offer_client_auth(&self) -> bool {
        self.settings.client_auth != ClientAuth::None
    }

    fn client_auth_mandatory(&self) -> bool {
        self.settings.client_auth == ClientAuth::Need
    }

    /// Without hints, a client always sends its certificate, so a rejection can be explained.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, issuers, KeyUsage::client_auth(), None, now)?;
        Ok(ClientCertVerified::assertion())
    }

    verify_handshake_signatures!();
}

impl ResolvesClientCert for Stores {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.refresh().key.clone()
    }

    fn has_certs(&self) -> bool {
        self.settings.key_store.location.is_some()
    }
}

impl ResolvesServerCert for Stores {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.refresh().key.clone()
    }
}
