//! A check with HTTP/1.1. It follows redirects itself, so that each new address is compared with the allowed networks.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use discovery::checker::{Outcome, Verdict};
use discovery::records::{Probe, Status};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use hyper::ext::ReasonPhrase;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use url::{Position, Url};

use super::dial::{Dialer, Failure, HEAD_BYTES_MAX, drive};
use super::target::{Target, parse_url};

const REDIRECTS_MAX: u32 = 10;
const HEADERS_MAX: usize = 100;

/// Servers recognize checks by this name, for example to leave them out of their logs.
pub(super) const USER_AGENT: &str = "Consul Health Check";

type Response = http::Response<Vec<u8>>;

/// The request of a check, as the redirects have changed it.
struct Request {
    url: Url,
    method: Method,
    headers: HeaderMap,
    body: Bytes,
}

fn method_of(probe: &Probe) -> &str {
    if probe.method.is_empty() { "GET" } else { &probe.method }
}

impl Request {
    fn new(probe: &Probe) -> Result<Self, Failure> {
        if probe.headers.values().map(|values| values.len().max(1)).sum::<usize>() > HEADERS_MAX {
            return Err(Failure::critical(format!("a check has at most {HEADERS_MAX} headers")));
        }
        let mut headers = HeaderMap::new();
        for (name, values) in &probe.headers {
            let name = HeaderName::try_from(name).map_err(Failure::critical)?;
            for value in values {
                // The conversion from a string accepts only ASCII. Consul sends other text as it is.
                let value = HeaderValue::from_bytes(value.as_bytes()).map_err(Failure::critical)?;
                headers.append(&name, value);
            }
        }
        // With a wrong length, the body would be further requests.
        headers.remove(header::CONTENT_LENGTH);
        headers.remove(header::TRANSFER_ENCODING);
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        headers.entry(header::USER_AGENT).or_insert(HeaderValue::from_static(USER_AGENT));
        headers
            .entry(header::ACCEPT)
            .or_insert(HeaderValue::from_static("text/plain, text/*, */*"));
        Ok(Self {
            url: parse_url(&probe.target).map_err(Failure::critical)?,
            method: method_of(probe).parse().map_err(Failure::critical)?,
            headers,
            body: probe.body.clone().into(),
        })
    }

    fn encode(&self) -> Result<http::Request<Full<Bytes>>, http::Error> {
        let url = &self.url;
        let mut headers = self.headers.clone();
        headers
            .entry(header::HOST)
            .or_insert(url[Position::BeforeHost..Position::AfterPort].parse()?);
        if !url.username().is_empty() || url.password().is_some() {
            let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
            let login = BASE64_STANDARD.encode(percent_decode_str(&login).collect::<Vec<u8>>());
            headers.entry(header::AUTHORIZATION).or_insert(format!("Basic {login}").parse()?);
        }
        // Some servers refuse these methods without a length, also if there is no body.
        if [Method::POST, Method::PUT, Method::PATCH].contains(&self.method) {
            headers.insert(header::CONTENT_LENGTH, self.body.len().into());
        }
        let path = &url[Position::BeforePath..Position::AfterQuery];
        let mut request = http::Request::builder()
            .method(&self.method)
            .uri(path)
            .body(Full::new(self.body.clone()))?;
        *request.headers_mut() = headers;
        Ok(request)
    }

    /// Returns false if the response is no redirect (RFC 9110 §15.4).
    fn redirect(&mut self, response: &Response) -> Result<bool, Failure> {
        let code = response.status().as_u16();
        if !matches!(code, 301..=303 | 307 | 308) {
            return Ok(false);
        }
        let missing = || Failure::critical(format!("{code} response missing Location header"));
        let location = response.headers().get(header::LOCATION).ok_or_else(missing)?;
        super::target::check_url_length(location.as_bytes()).map_err(Failure::critical)?;
        let url = self
            .url
            .join(&String::from_utf8_lossy(location.as_bytes()))
            .map_err(Failure::critical)?;
        if url.host() != self.url.host() {
            for name in [header::HOST, header::AUTHORIZATION, header::COOKIE] {
                self.headers.remove(name);
            }
        }
        if code <= 303 && self.method != Method::HEAD {
            self.method = Method::GET;
            self.body.clear();
        }
        self.url = url;
        Ok(true)
    }

    async fn send(&self, dialer: &Dialer<'_>, kept_bytes: usize) -> Result<Response, Failure> {
        let target = Target::of_url(&self.url).map_err(Failure::critical)?;
        let request = self.encode().map_err(Failure::critical)?;
        let stream =
            dialer.open(&target, (self.url.scheme() == "https").then_some("http/1.1")).await?;
        let mut builder = hyper::client::conn::http1::Builder::new();
        builder.title_case_headers(true).max_buf_size(HEAD_BYTES_MAX.into());
        let (mut sender, connection) =
            builder.handshake(TokioIo::new(stream)).await.map_err(Failure::critical)?;
        let exchange = async {
            let (head, mut body) =
                dialer.in_time("headers", sender.send_request(request)).await?.into_parts();
            // As in Consul, the status counts even if the body is incomplete.
            let mut bytes = Vec::new();
            while let Ok(Some(Ok(frame))) =
                tokio::time::timeout_at(dialer.deadline, body.frame()).await
            {
                bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
                bytes.drain(..bytes.len().saturating_sub(kept_bytes));
            }
            Ok(Response::from_parts(head, bytes))
        };
        drive(connection, exchange).await
    }
}

async fn fetch(
    dialer: &Dialer<'_>,
    kept_bytes: usize,
    redirects: &mut u32,
) -> Result<Response, Failure> {
    let mut request = Request::new(dialer.job.probe())?;
    while *redirects < REDIRECTS_MAX {
        let response = request.send(dialer, kept_bytes).await?;
        if dialer.job.probe().refuses_redirects || !request.redirect(&response)? {
            return Ok(response);
        }
        *redirects += 1;
    }
    Err(Failure::critical(format!("stopped after {REDIRECTS_MAX} redirects")))
}

/// The output ends with as much of the end of the body as fits.
fn describe(probe: &Probe, response: &Response, bytes_max: usize) -> String {
    let code = response.status();
    let reason = match response.extensions().get::<ReasonPhrase>() {
        Some(phrase) => String::from_utf8_lossy(phrase.as_bytes()),
        None => code.canonical_reason().unwrap_or_default().into(),
    };
    let head =
        format!("HTTP {} {}: {} {reason} Output: ", method_of(probe), probe.target, code.as_u16());
    let body = response.body();
    let start = body.len().saturating_sub(bytes_max.saturating_sub(head.len()));
    head + &String::from_utf8_lossy(&body[start..])
}

pub(super) async fn check(dialer: &Dialer<'_>, output_bytes_max: usize) -> Outcome {
    let probe = dialer.job.probe();
    let mut redirects = 0;
    match fetch(dialer, output_bytes_max, &mut redirects).await {
        Ok(response) => {
            let status = match response.status() {
                code if code.is_success() => Status::Passing,
                StatusCode::TOO_MANY_REQUESTS => Status::Warning,
                _ => Status::Critical,
            };
            let output = describe(probe, &response, output_bytes_max);
            Outcome { verdict: Verdict::Found(status), output, redirects }
        }
        Err(Failure { verdict, reason }) => {
            let (first, rest) = method_of(probe).split_at_checked(1).unwrap_or_default();
            let output = format!("{first}{} {}: {reason}", rest.to_ascii_lowercase(), probe.target);
            Outcome { verdict, output, redirects }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_may_have_any_text_but_no_line_break() {
        let with = |value: &str| {
            let headers = [("X-Site".to_owned(), vec![value.to_owned()])].into();
            Request::new(&Probe { target: "http://a/".into(), headers, ..Probe::default() }).ok()
        };
        assert_eq!(with("Zürich").unwrap().headers["x-site"].as_bytes(), "Zürich".as_bytes());
        assert!(with("a\r\nHost: b").is_none());
    }

    #[test]
    fn credentials_do_not_follow_a_redirect_to_another_host() {
        let headers = [("Cookie".to_owned(), vec!["c".to_owned()])].into();
        let mut request =
            Request::new(&Probe { target: "http://u:p@a/".into(), headers, ..Probe::default() })
                .unwrap();
        for (location, has_credentials) in
            [("/x", true), ("http://b/", false), ("http://a/", false)]
        {
            let response =
                http::Response::builder().status(302).header("location", location).body(Vec::new());
            assert!(request.redirect(&response.unwrap()).unwrap());
            for name in ["cookie", "authorization"] {
                assert_eq!(request.encode().unwrap().headers().contains_key(name), has_credentials);
            }
        }
    }
}
