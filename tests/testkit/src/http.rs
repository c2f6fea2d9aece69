//! A minimal HTTP client that can also send the requests that a real one would refuse to.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Opens a connection whose reads time out instead of hanging the test.
///
/// # Errors
/// If the connection fails.
pub fn connect(addr: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(addr)?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    Ok(stream)
}

/// Sends a GET request and returns the status and the body.
///
/// # Errors
/// If the connection fails or the response is not HTTP.
pub fn get(addr: SocketAddr, path: &str) -> io::Result<(u16, String)> {
    request(addr, &format!("GET {path}"), &format!("Host: {addr}"))
}

/// Like [`get`], with any method and headers. Uses HTTP/1.0, which has no chunked encoding.
///
/// # Errors
/// If the connection fails or the response is not HTTP.
pub fn request(
    addr: SocketAddr,
    method_and_path: &str,
    headers: &str,
) -> io::Result<(u16, String)> {
    let response = exchange(addr, method_and_path, headers, &[])?;
    Ok((response.status, response.text()))
}

/// The result of [`exchange`].
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the value of the header `name`.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find_map(|(key, value)| key.eq_ignore_ascii_case(name).then_some(value))
    }

    /// Returns the body as text.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// Like [`request`], with binary bodies.
///
/// # Errors
/// If the connection fails or the response is not HTTP.
pub fn exchange(
    addr: SocketAddr,
    method_and_path: &str,
    headers: &str,
    body: &[u8],
) -> io::Result<Response> {
    let mut stream = connect(addr)?;
    let length = body.len();
    let head =
        format!("{method_and_path} HTTP/1.0\r\nContent-Length: {length}\r\n{headers}\r\n\r\n");
    stream.write_all(&[head.as_bytes(), body].concat())?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    let parse = || {
        let end = bytes.windows(4).position(|window| window == b"\r\n\r\n")?;
        let head = str::from_utf8(&bytes[..end]).ok()?;
        Some(Response {
            status: head.split(' ').nth(1)?.parse().ok()?,
            head: head.to_owned(),
            body: bytes[end + 4..].to_vec(),
        })
    };
    let invalid = || {
        format!(
            "not an HTTP response: {:?}",
            String::from_utf8_lossy(&bytes)
        )
    };
    parse().ok_or_else(|| io::Error::other(invalid()))
}
