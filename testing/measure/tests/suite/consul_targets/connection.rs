//! An HTTP client that parses no bodies, so that it takes little time from the servers even without optimization.
//!
//! With the client of the other tests, 10,000 waiters would measure that client instead of the servers.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Result, ensure};
use e2e::shell::TIMEOUT;

pub(super) struct Connection {
    stream: BufReader<TcpStream>,
    line: Vec<u8>,
    /// The last `X-Consul-Index`.
    pub(super) index: u64,
}

impl Connection {
    pub(super) fn open(server: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(server)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self { stream: BufReader::with_capacity(1024, stream), line: Vec::new(), index: 0 })
    }

    pub(super) fn send(&mut self, method: &str, path: &str, body: &str) -> Result<()> {
        let len = body.len();
        let request = format!(
            "{method} /v1/{path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len}\r\n\r\n{body}"
        );
        Ok(self.stream.get_mut().write_all(request.as_bytes())?)
    }

    pub(super) fn has_answer(&self) -> Result<bool> {
        let stream = self.stream.get_ref();
        stream.set_nonblocking(true)?;
        let has_answer = stream.peek(&mut [0]).is_ok();
        stream.set_nonblocking(false)?;
        Ok(has_answer)
    }

    /// Reads an answer, which must have the status 200.
    pub(super) fn receive(&mut self) -> Result<()> {
        let status = self.read_line()?;
        ensure!(status.starts_with("HTTP/1.1 200"), "{status}");
        let mut length = None;
        loop {
            match self.read_line()?.split_at_checked(16) {
                Some(("Content-Length: " | "content-length: ", value)) => {
                    length = Some(value.parse()?)
                }
                Some(("X-Consul-Index: " | "x-consul-index: ", value)) => {
                    self.index = value.parse()?
                }
                _ => {}
            }
            if self.line == b"\r\n" {
                break;
            }
        }
        if let Some(length) = length {
            return self.skip(length);
        }
        loop {
            let chunk = usize::from_str_radix(self.read_line()?, 16)?;
            self.skip(chunk + 2)?;
            if chunk == 0 {
                return Ok(());
            }
        }
    }

    fn skip(&mut self, bytes: usize) -> Result<()> {
        Ok(self.stream.read_exact(&mut vec![0; bytes])?)
    }

    fn read_line(&mut self) -> Result<&str> {
        self.line.clear();
        let len = self.stream.read_until(b'\n', &mut self.line)?;
        ensure!(len >= 2, "the server has closed the connection");
        Ok(str::from_utf8(&self.line[..len - 2])?)
    }
}
