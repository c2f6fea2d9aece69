//! DIGEST-MD5 (RFC 2831) with `qop=auth`, for both sides.

use std::collections::BTreeMap;
use std::sync::Arc;

use md5::{Digest as _, Md5};

use super::{
    ClientExchange, ClientMechanism, Port, SaslError, ServerExchange, ServerMechanism, ServerStep,
    Started, quote,
};
use crate::Secret;

/// The size limit of a response (RFC 2831, section 2.1.2). Challenges are smaller still.
const MAX_MESSAGE_BYTES: usize = 4096;
const NONCE_COUNT: &str = "00000001";
/// The first byte of an initial GSSAPI token (RFC 2743, section 3.1).
const GSSAPI_TAG: u8 = 0x60;

impl Port {
    fn realm(self) -> &'static str {
        match self {
            Self::Client => "zk-sasl-md5",
            Self::Quorum => "zk-quorum-sasl-md5",
        }
    }

    fn digest_uri(self) -> &'static str {
        match self {
            Self::Client => "zookeeper/zk-sasl-md5",
            Self::Quorum => "zookeeper-quorum/zk-quorum-sasl-md5",
        }
    }
}

/// The `key=value` pairs of a message, with keys in lower case and values unquoted.
struct Directives(BTreeMap<Vec<u8>, Vec<u8>>);

impl Directives {
    /// Returns `None` if the message is malformed or repeats a key.
    fn parse(message: &[u8]) -> Option<Self> {
        let mut rest = Some(message).filter(|message| message.len() < MAX_MESSAGE_BYTES)?;
        let mut directives = BTreeMap::new();
        loop {
            while let [b',' | b' ' | b'\t' | b'\r' | b'\n', tail @ ..] = rest {
                rest = tail;
            }
            if rest.is_empty() {
                return Some(Self(directives));
            }
            let (key, tail) = rest.split_at(rest.iter().position(|byte| *byte == b'=')?);
            let value;
            (value, rest) = match tail[1..].trim_ascii_start() {
                [b'"', tail @ ..] => unquote(tail)?,
                tail => {
                    let end = tail.iter().position(|byte| *byte == b',');
                    let (value, tail) = tail.split_at(end.unwrap_or(tail.len()));
                    (value.trim_ascii().to_vec(), tail)
                }
            };
            let key = key.trim_ascii().to_ascii_lowercase();
            if directives.insert(key, value).is_some() {
                return None;
            }
        }
    }

    fn get(&self, key: &str) -> Option<&[u8]> {
        self.0.get(key.as_bytes()).map(Vec::as_slice)
    }
}

/// Splits the text after an opening quote into the string's value and the remainder.
fn unquote(mut text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut value = Vec::new();
    loop {
        text = match text {
            [b'"', rest @ ..] => return Some((value, rest)),
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                value.push(*byte);
                rest
            }
            [] => return None,
        };
    }
}

fn put_quoted(message: &mut Vec<u8>, key: &str, value: &[u8]) {
    message.extend([key, "=\""].concat().bytes());
    for byte in value {
        message.extend(b"\"\\".contains(byte).then_some(b'\\'));
        message.push(*byte);
    }
    message.extend(b"\",");
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn random_nonce() -> Result<String, SaslError> {
    let mut bytes = [0; 20];
    getrandom::fill(&mut bytes)
        .map_err(|error| SaslError::Unavailable(format!("failed to generate a nonce: {error}")))?;
    Ok(hex(&bytes))
}

/// Converts UTF-8 to ISO 8859-1 if possible, as RFC 2831 requires before hashing.
fn prefer_latin1(text: &[u8]) -> Vec<u8> {
    let chars = str::from_utf8(text).map(str::chars);
    let latin1 = chars.map(|chars| chars.map(|char| u8::try_from(char).ok()).collect());
    latin1.ok().flatten().unwrap_or_else(|| text.to_vec())
}

/// The inputs of the digests that prove knowledge of the password.
struct Transcript<'a> {
    user: &'a [u8],
    realm: &'a [u8],
    password: &'a [u8],
    nonce: &'a [u8],
    cnonce: &'a [u8],
    authzid: Option<&'a [u8]>,
    uri: &'a str,
}

impl Transcript<'_> {
    /// Returns the client's `response` and the server's `rspauth`.
    fn proofs(&self, encode: fn(&[u8]) -> Vec<u8>) -> [String; 2] {
        let md5 = |parts: &[&[u8]]| Md5::digest(parts.join(&b':'));
        let key = md5(&[&encode(self.user), self.realm, &encode(self.password)]);
        let mut a1 = vec![&key[..], self.nonce, self.cnonce];
        a1.extend(self.authzid);
        let a1 = hex(&md5(&a1));
        [&b"AUTHENTICATE"[..], b""].map(|method| {
            let a2 = hex(&md5(&[method, self.uri.as_bytes()]));
            hex(&md5(&[
                a1.as_bytes(),
                self.nonce,
                NONCE_COUNT.as_bytes(),
                self.cnonce,
                b"auth",
                a2.as_bytes(),
            ]))
        })
    }
}

#[derive(Debug, Clone)]
pub(super) struct Client {
    user: String,
    password: Secret,
    port: Port,
    /// The expected proof, once the response has been sent.
    rspauth: Option<Secret>,
    is_finished: bool,
}

impl Client {
    pub(super) fn new(user: &str, password: &Secret, port: Port) -> Self {
        Self {
            user: user.to_owned(),
            password: password.clone(),
            port,
            rspauth: None,
            is_finished: false,
        }
    }

    fn respond(&mut self, challenge: &[u8]) -> Result<Vec<u8>, SaslError> {
        let challenge = Directives::parse(challenge);
        let nonce = challenge.as_ref().and_then(|fields| fields.get("nonce"));
        let nonce = nonce.ok_or_else(|| {
            SaslError::Unavailable("the server's DIGEST-MD5 challenge is malformed".to_owned())
        })?;
        let cnonce = random_nonce()?;
        // The realm and URI are never taken from the challenge, so a server cannot obtain a
        // response that is valid for another service. Apache members require the authzid.
        let transcript = Transcript {
            user: self.user.as_bytes(),
            realm: self.port.realm().as_bytes(),
            password: self.password.expose(),
            nonce,
            cnonce: cnonce.as_bytes(),
            authzid: Some(self.user.as_bytes()),
            uri: self.port.digest_uri(),
        };
        let [response, rspauth] = transcript.proofs(prefer_latin1);
        let mut message = Vec::new();
        put_quoted(&mut message, "username", transcript.user);
        put_quoted(&mut message, "authzid", transcript.user);
        put_quoted(&mut message, "realm", transcript.realm);
        put_quoted(&mut message, "nonce", nonce);
        put_quoted(&mut message, "cnonce", transcript.cnonce);
        put_quoted(&mut message, "digest-uri", transcript.uri.as_bytes());
        let rest = format!("charset=utf-8,nc={NONCE_COUNT},qop=auth,response={response}");
        message.extend(rest.bytes());
        self.rspauth = Some(rspauth.into());
        Ok(message)
    }
}

impl ClientMechanism for Client {
    fn start(&self, _host: &str) -> Result<Started, SaslError> {
        Ok((Box::new(self.clone()), Vec::new()))
    }
}

impl ClientExchange for Client {
    fn step(&mut self, token: Option<&[u8]>) -> Result<Option<Vec<u8>>, SaslError> {
        if std::mem::replace(&mut self.is_finished, true) {
            return Err(SaslError::finished());
        }
        let Some(expected) = &self.rspauth else {
            let response = self.respond(token.ok_or_else(SaslError::no_login)?)?;
            self.is_finished = false;
            return Ok(Some(response));
        };
        // With `allowSaslFailedClients`, a server reports a failure as a null token.
        let token = token.ok_or_else(|| {
            SaslError::Rejected(
                "the server rejected the SASL login; check the user name and password. ZooKeeper \
                 3.9.6 and later reject every password unless they have fips-mode=false"
                    .to_owned(),
            )
        })?;
        let fields = Directives::parse(token);
        match fields.as_ref().and_then(|fields| fields.get("rspauth")) {
            Some(rspauth) if expected.matches(rspauth) => Ok(None),
            _ => Err(SaslError::Unavailable(
                "the server did not prove that it knows the SASL password, so it may be an \
                 impostor; check the address"
                    .to_owned(),
            )),
        }
    }
}

#[derive(Debug)]
pub(super) struct Server {
    users: BTreeMap<String, Secret>,
    port: Port,
}

impl Server {
    pub(super) fn new(users: &BTreeMap<String, Secret>, port: Port) -> Self {
        let users = users.clone();
        Self { users, port }
    }

    fn verify(&self, nonce: &str, response: &[u8]) -> Result<ServerStep, SaslError> {
        let malformed = || SaslError::Rejected("the DIGEST-MD5 response is malformed".to_owned());
        let fields = Directives::parse(response).ok_or_else(malformed)?;
        let field = |key| fields.get(key).ok_or_else(malformed);
        let name = field("username")?;
        // Without `charset=utf-8`, the name is in ISO 8859-1.
        let user = String::from_utf8(name.to_vec())
            .unwrap_or_else(|_| name.iter().copied().map(char::from).collect());
        // Hash for an unknown user too, so that the timing does not reveal which users exist.
        let password = self.users.get(&user);
        // The digest covers this server's own nonce, realm and URI, so a response that was made
        // for another challenge or service cannot match.
        let transcript = Transcript {
            user: user.as_bytes(),
            realm: self.port.realm().as_bytes(),
            password: password.map_or(b"", Secret::expose),
            nonce: nonce.as_bytes(),
            cnonce: field("cnonce")?,
            authzid: fields.get("authzid"),
            uri: self.port.digest_uri(),
        };
        let received = Secret::from(field("response")?.to_vec());
        // kazoo hashes UTF-8 as it is.
        let mut proofs = [prefer_latin1, <[u8]>::to_vec]
            .map(|encode| transcript.proofs(encode))
            .into_iter();
        let proof = proofs.find(|[response, _]| received.matches(response.as_bytes()));
        let name = quote(user.as_bytes());
        match (password, proof, transcript.authzid) {
            (None, ..) => Err(SaslError::Rejected(format!(
                "unknown user {name}; correct the name, or add the user to the JAAS file"
            ))),
            (_, None, _) => Err(SaslError::Rejected(format!(
                "wrong password for user {name}; compare it with the one in the JAAS file"
            ))),
            (.., Some(authzid)) if !authzid.is_empty() && authzid != user.as_bytes() => {
                Err(SaslError::foreign_authzid(&user, authzid))
            }
            (_, Some([_, rspauth]), _) => Ok(ServerStep {
                token: Some(format!("rspauth={rspauth}").into()),
                identity: Some(user),
            }),
        }
    }
}

impl ServerMechanism for Server {
    fn start(self: Arc<Self>) -> Box<dyn ServerExchange> {
        Box::new(Exchange(self, State::Start))
    }
}

#[derive(Debug)]
struct Exchange(Arc<Server>, State);

#[derive(Debug)]
enum State {
    Start,
    Challenged { nonce: String },
    Finished,
}

impl ServerExchange for Exchange {
    fn step(&mut self, token: &[u8]) -> Result<ServerStep, SaslError> {
        let Self(server, state) = self;
        match std::mem::replace(state, State::Finished) {
            State::Start if token.first() == Some(&GSSAPI_TAG) => Err(SaslError::Rejected(
                "the peer uses Kerberos, but this server uses DIGEST-MD5; configure the same \
                 mechanism on both sides"
                    .to_owned(),
            )),
            State::Start => {
                let (realm, nonce) = (server.port.realm(), random_nonce()?);
                let challenge =
                    format!("realm=\"{realm}\",nonce=\"{nonce}\",charset=utf-8,algorithm=md5-sess");
                *state = State::Challenged { nonce };
                Ok(ServerStep {
                    token: Some(challenge.into()),
                    identity: None,
                })
            }
            State::Challenged { nonce } => server.verify(&nonce, token),
            State::Finished => Err(SaslError::finished()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proofs_match_the_example_in_rfc_2831() {
        let transcript = Transcript {
            user: b"chris",
            realm: b"elwood.innosoft.com",
            password: b"secret",
            nonce: b"OA6MG9tEQGm2hh",
            cnonce: b"OA6MHXh6VqTrRk",
            authzid: None,
            uri: "imap/elwood.innosoft.com",
        };
        assert_eq!(
            transcript.proofs(prefer_latin1),
            [
                "d388dad90d4bbd760a152321f2143af7",
                "ea40f60335c427b5527b84dbabcdfffd"
            ]
        );
    }

    #[test]
    fn cve_2026_100252_valid_login_with_another_authzid_is_rejected() {
        let server = Server::new(&[("bob".to_owned(), "pw".into())].into(), Port::Client);
        for (authzid, is_accepted) in [("bob", true), ("super", false)] {
            let transcript = Transcript {
                user: b"bob",
                realm: Port::Client.realm().as_bytes(),
                password: b"pw",
                nonce: b"n",
                cnonce: b"c",
                authzid: Some(authzid.as_bytes()),
                uri: Port::Client.digest_uri(),
            };
            let [proof, _] = transcript.proofs(prefer_latin1);
            let response = format!("username=bob,cnonce=c,authzid={authzid},response={proof}");
            match server.verify("n", response.as_bytes()) {
                Ok(step) => assert!(is_accepted && step.identity.as_deref() == Some("bob")),
                Err(error) => assert!(!is_accepted && error.to_string().contains("may not act")),
            }
        }
    }
}
