//! An HTTP proxy that imitates the faults of S3 services. It serves one request per connection.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// Responds with this status and S3 error code, without forwarding the request.
    Reject(u16, &'static str),
    /// Closes the connection before the last byte of the response.
    Truncate,
    /// Withholds the last byte of the response until the client disconnects.
    Stall,
}

/// Starts a proxy for the server on a loopback port, and returns its URL.
///
/// `choose` receives the request line and headers of each request in lowercase. No other request proceeds until it returns.
pub(super) fn start(
    server_port: u16,
    mut choose: impl FnMut(&str) -> Option<Fault> + Send + 'static,
) -> io::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", listener.local_addr()?);
    std::thread::spawn(move || -> io::Result<()> {
        loop {
            let mut client = BufReader::new(listener.accept()?.0);
            let mut head = String::new();
            while client.read_line(&mut head)? > "\r\n".len() {}
            let fault = choose(&head.to_lowercase());
            std::thread::spawn(move || serve(client, &head, server_port, fault));
        }
    });
    Ok(url)
}

fn serve(
    mut client: BufReader<TcpStream>,
    head: &str,
    server_port: u16,
    fault: Option<Fault>,
) -> io::Result<()> {
    let length =
        head.to_lowercase().lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    client.read_exact(&mut body)?;
    let mut client = client.into_inner();
    if let Some(Fault::Reject(status, code)) = fault {
        let error = format!("<Error><Code>{code}</Code></Error>");
        return write!(
            client,
            "HTTP/1.1 {status} Error\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{error}",
            error.len()
        );
    }
    let mut server = TcpStream::connect(("127.0.0.1", server_port))?;
    write!(server, "{}\r\nConnection: close\r\n\r\n", head.trim_end())?;
    server.write_all(&body)?;
    let mut response = Vec::new();
    server.read_to_end(&mut response)?;
    if fault.is_some() {
        response.pop();
    }
    client.write_all(&response)?;
    if let Some(Fault::Stall) = fault {
        io::copy(&mut client, &mut io::sink())?;
    }
    Ok(())
}
