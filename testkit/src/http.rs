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
    let mut stream = connect(addr)?;
    stream.write_all(format!("{method_and_path} HTTP/1.0\r\n{headers}\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let parsed = response
        .split_once("\r\n\r\n")
        .and_then(|(head, body)| Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned())));
    parsed.ok_or_else(|| io::Error::other(format!("not an HTTP response: {response:?}")))
}
