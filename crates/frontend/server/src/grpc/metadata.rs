//! The gRPC headers of a request.

use std::time::Duration;

use api::traces::TraceParent;
use api::{Call, CallHead, CallOptions, Failure};
use bytes::Bytes;
use http2::Head;
use keyspace::guards::FencingTokens;
use keyspace::{Code, Error};

use super::frame::Encoding;
use crate::access::Provenance;

/// The gRPC headers of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Metadata<'a> {
    options: CallOptions,
    /// The compression of the request's messages.
    encoding: Encoding,
    /// The version of the client library, if the client sends it.
    client_version: Option<&'a str>,
}

/// The trailer with an upper bound for the staleness of a response, and the header in which the JSON gateway returns it.
pub(crate) const STALENESS: &str = "quorate-staleness";
pub(crate) const JSON_STALENESS: &str = "grpc-metadata-quorate-staleness";

/// The header that names a keyspace, and its other form for the JSON gateway.
pub(crate) const KEYSPACE: &str = "quorate-keyspace";
pub(crate) const JSON_KEYSPACE: &str = "grpc-metadata-quorate-keyspace";

/// The header with the time of a read or a watch.
pub(crate) const TIME: &str = "quorate-time";

/// The header with the fencing tokens of a write.
pub(crate) const FENCING_TOKEN: &str = "quorate-fencing-token";

/// The header with the span of the caller.
pub(crate) const TRACE_PARENT: &str = "traceparent";

/// The value of [`STALENESS`].
pub(crate) fn staleness_value(staleness: Duration) -> Bytes {
    format!("{}ms", staleness.as_nanos().div_ceil(1_000_000)).into()
}

fn parse_staleness_max(value: &[u8]) -> Result<Duration, Failure> {
    let invalid =
        |why| Failure::new(Code::InvalidArgument, format!("quorate-max-staleness: {why}"));
    let exact = keyspace::parse_duration(&String::from_utf8_lossy(value)).map_err(invalid)?;
    Ok(Duration::from_millis(u64::try_from(exact.as_millis()).unwrap_or(u64::MAX)))
}

fn parse_time_ms(value: &[u8]) -> Result<u64, Failure> {
    let time_ms = String::from_utf8_lossy(value).parse().ok();
    // A larger number probably has a smaller unit, and would silently select the present.
    time_ms.filter(|&time_ms| time_ms <= keyspace::times::TIME_MS_MAX).ok_or_else(|| {
        Failure::new(Code::InvalidArgument, "quorate-time: use a number of milliseconds since 1970")
    })
}

/// The headers that the server reads. Other headers are not stored.
pub(crate) const KNOWN_HEADERS: &[&str] = &[
    "content-type",
    "grpc-timeout",
    "grpc-encoding",
    "hasleader",
    "client-api-version",
    KEYSPACE,
    "quorate-show-version",
    "token",
    "authorization",
    "quorate-max-staleness",
    "origin",
    "sec-fetch-site",
    "user-agent",
    TIME,
    "grpcgateway-accept",
    FENCING_TOKEN,
    TRACE_PARENT,
    // Only the JSON gateway reads this header.
    JSON_KEYSPACE,
    consul::REQUEST_HEADER,
    consul::SCOPE_HEADERS[0],
    consul::SCOPE_HEADERS[1],
];
const _: () = assert!(KNOWN_HEADERS.len() <= http2::KNOWN_HEADERS_MAX);
const CONTENT_TYPE: usize = 0;
const TIMEOUT: usize = 1;
const ENCODING: usize = 2;
const HAS_LEADER: usize = 3;
const CLIENT_API_VERSION: usize = 4;
const KEYSPACE_NAME: usize = 5;
const SHOW_VERSION: usize = 6;
const TOKEN: usize = 7;
const AUTHORIZATION: usize = 8;
const MAX_STALENESS: usize = 9;
const ORIGIN: usize = 10;
const FETCH_SITE: usize = 11;
const USER_AGENT: usize = 12;
const TIME_MS: usize = 13;
const GATEWAY: usize = 14;
const FENCING_TOKENS: usize = 15;
const PARENT_SPAN: usize = 16;

/// Whether a proxy sends the call for another client. As in etcd, its certificate then names no user.
pub(crate) fn is_of_proxy(head: &Head) -> bool {
    head.known_header(GATEWAY).is_some()
}

/// What an HTTP/2 request of any protocol says about its sender.
pub(crate) fn provenance(is_tls: bool, head: &Head) -> Provenance<'_> {
    let value = |index| head.known_header(index);
    Provenance {
        is_tls,
        path: head.path().split(|&byte| byte == b'?').next().unwrap_or_default(),
        host: head.authority(),
        origin: value(ORIGIN),
        site: value(FETCH_SITE),
        agent: value(USER_AGENT),
        has_own_header: value(KEYSPACE_NAME).is_some(),
    }
}

/// Reads the head of a call, and the compression of its messages. `header` has the values of the [`KNOWN_HEADERS`].
pub(crate) fn read<'a>(
    call: Call,
    host: Option<&'a [u8]>,
    header: impl Fn(usize) -> Option<&'a [u8]>,
) -> (CallHead<'a>, Encoding) {
    let (options, encoding, client_version) = match Metadata::from_headers(&header) {
        Ok(Metadata { options, encoding, client_version }) => {
            (Ok(options), encoding, client_version)
        }
        Err(failure) => (Err(failure), Encoding::Identity, None),
    };
    (CallHead { call, host, keyspace: header(KEYSPACE_NAME), client_version, options }, encoding)
}

/// Whether the request is a gRPC call.
pub(crate) fn is_grpc(head: &Head) -> bool {
    head.known_header(CONTENT_TYPE).is_some_and(|value| value.starts_with(b"application/grpc"))
}

impl<'a> Metadata<'a> {
    /// Parses the headers.
    ///
    /// # Errors
    /// If the compression is not supported, the client version is not valid UTF-8, or the timeout, staleness, time or fencing token
    /// is malformed.
    pub(crate) fn from_headers(
        header: impl Fn(usize) -> Option<&'a [u8]>,
    ) -> Result<Self, Failure> {
        let encoding = match header(ENCODING) {
            None | Some(b"identity") => Encoding::Identity,
            Some(b"gzip") => Encoding::Gzip,
            Some(other) => {
                return Err(Failure::unimplemented(format!(
                    "grpc: Decompressor is not installed for grpc-encoding \"{}\"",
                    String::from_utf8_lossy(other)
                )));
            }
        };
        let timeout = match header(TIMEOUT) {
            None => None,
            Some(value) => Some(parse_timeout(value).ok_or_else(|| {
                Failure::internal(format!(
                    "malformed grpc-timeout: {}",
                    String::from_utf8_lossy(value)
                ))
            })?),
        };
        let client_version = header(CLIENT_API_VERSION).map(str::from_utf8).transpose();
        let client_version = client_version.map_err(|_| Error::InvalidClientApiVersion)?;
        let options = CallOptions {
            token: header(TOKEN).or(header(AUTHORIZATION)).map(Box::from),
            timeout,
            require_leader: header(HAS_LEADER) == Some(b"true"),
            wants_version: header(SHOW_VERSION).is_some(),
            staleness_max: header(MAX_STALENESS).map(parse_staleness_max).transpose()?,
            time_ms: header(TIME_MS).map(parse_time_ms).transpose()?,
            fencing_tokens: header(FENCING_TOKENS)
                .map(FencingTokens::parse)
                .transpose()?
                .unwrap_or_default(),
            trace_parent: header(PARENT_SPAN).and_then(TraceParent::parse),
        };
        Ok(Metadata { options, encoding, client_version })
    }
}

/// Parses a timeout: at most eight digits and a unit.
pub(crate) fn parse_timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let amount = digits.iter().fold(0, |amount, digit| 10 * amount + u64::from(digit - b'0'));
    Some(match unit {
        b'H' => Duration::from_secs(amount * 3600),
        b'M' => Duration::from_secs(amount * 60),
        b'S' => Duration::from_secs(amount),
        b'm' => Duration::from_millis(amount),
        b'u' => Duration::from_micros(amount),
        b'n' => Duration::from_nanos(amount),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_timeouts_are_rejected() {
        assert_eq!(parse_timeout(b"5S"), Some(Duration::from_secs(5)));
        assert_eq!(parse_timeout(b"99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        assert_eq!(parse_timeout(b"250m"), Some(Duration::from_millis(250)));
        for bad in [&b""[..], b"S", b"5", b"-5S", b"5s", b"123456789S", b"5 S"] {
            assert_eq!(parse_timeout(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn headers_are_parsed_and_validated() {
        let mut headers = vec![None; KNOWN_HEADERS.len()];
        let read =
            |headers: &[Option<&'static [u8]>]| Metadata::from_headers(|index| headers[index]);
        let plain = read(&headers).unwrap();
        assert_eq!(plain.encoding, Encoding::Identity);
        assert!(!plain.options.require_leader);
        headers[HAS_LEADER] = Some(b"true");
        headers[ENCODING] = Some(b"gzip");
        headers[CLIENT_API_VERSION] = Some(b"3.5.1");
        let given = read(&headers).unwrap();
        assert_eq!(given.encoding, Encoding::Gzip);
        assert!(given.options.require_leader);
        assert_eq!(given.client_version, Some("3.5.1"));
        headers[CLIENT_API_VERSION] = Some(b"\xff");
        assert_eq!(read(&headers), Err(Error::InvalidClientApiVersion.into()));
        headers[CLIENT_API_VERSION] = None;
        for malformed in ["10m", "-1", "1798722120000000"] {
            headers[TIME_MS] = Some(malformed.as_bytes());
            assert_eq!(read(&headers).unwrap_err().code, Code::InvalidArgument);
        }
        headers[ENCODING] = Some(b"snappy");
        assert_eq!(read(&headers).unwrap_err().code, Code::Unimplemented);
    }

    #[test]
    fn header_indices_match_their_names() {
        for (index, name) in [
            (CONTENT_TYPE, "content-type"),
            (TIMEOUT, "grpc-timeout"),
            (ENCODING, "grpc-encoding"),
            (HAS_LEADER, "hasleader"),
            (CLIENT_API_VERSION, "client-api-version"),
            (KEYSPACE_NAME, "quorate-keyspace"),
            (TIME_MS, "quorate-time"),
            (FENCING_TOKENS, "quorate-fencing-token"),
            (MAX_STALENESS, "quorate-max-staleness"),
        ] {
            assert_eq!(KNOWN_HEADERS[index], name);
        }
    }
}
