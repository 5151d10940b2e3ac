//! The web console under `/console/`: its files, which are part of the binary, and its calls.
//!
//! `/console/api/` has the paths of the JSON gateway. In contrast to `/v3/`, it serves no page of another origin, so it can
//! accept the certificate of a browser as a user. The page keeps its tokens itself: there are no cookies and no sessions.
//!
//! A proxy may serve the console under any path and port, and have a login of its own. So all addresses are relative, and the token is
//! in the header `token`: the header `authorization` belongs to the proxy.

use std::rc::Rc;

use api::Client;
use bytes::Bytes;
use http::header::{AUTHORIZATION, HeaderName, HeaderValue, LOCATION};
use http::request::Parts;
use http::{Method, Response, StatusCode};

use crate::frontend::Frontend;
use crate::gateway;
use crate::grpc::frame::Source;
use crate::http::{Body, error_page, page};

/// The path of the console's page.
pub const CONSOLE_PATH: &str = "/console/";

/// The headers of every response. The policy permits only the console's own files, and no HTML from strings.
/// Its hash is that of the import map in `index.html`.
pub(crate) const HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self' 'sha256-Ao66DfrfdS0cW6akrmUnW9M06KFg9rhJJjQMhxUeo5s='; \
         style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
    // Otherwise nginx holds back the events of a watch.
    ("x-accel-buffering", "no"),
];

macro_rules! files {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("../console/", $name))),)*] };
}

const FILES: &[(&str, &str)] = files! {
    "index.html" "icon.svg" "theme.css" "style.css" "app.js" "api.js" "actions.js" "bytes.js" "format.js" "registry.js" "ui.js" "values.js"
    "pages/backups.js" "pages/clients.js" "pages/cluster.js" "pages/events.js" "pages/key.js" "pages/keys.js" "pages/keyspace.js" "pages/keyspaces.js"
    "pages/leases.js" "pages/login.js" "pages/node.js" "pages/overview.js" "pages/services.js"
    "parts/certificates.js" "parts/chart.js" "parts/heat.js" "parts/html.js" "parts/map.js" "parts/map.css" "parts/core-threads.js"
    "vendor/preact.js" "vendor/hooks.js" "vendor/htm.js" "vendor/LICENSE-htm" "vendor/LICENSE-preact"
};

/// Whether the console serves this path.
pub(crate) fn is_under(path: &[u8]) -> bool {
    path.starts_with(b"/console")
}

/// Whether the response for this path is the same on all nodes and for all clients.
pub(crate) fn is_static(path: &[u8]) -> bool {
    let is_file =
        |name: &[u8]| name.is_empty() || FILES.iter().any(|(known, _)| known.as_bytes() == name);
    path == b"/console" || path.strip_prefix(CONSOLE_PATH.as_bytes()).is_some_and(is_file)
}

/// Serves `/`, or a request whose path begins with `/console`.
pub(crate) async fn serve(
    frontend: &Rc<Frontend>,
    client: &Rc<Client>,
    mut head: Parts,
    body: impl Source + 'static,
) -> Response<Body> {
    head.headers.remove(AUTHORIZATION);
    let head = &head;
    let path = head.uri.path().strip_prefix(CONSOLE_PATH);
    let off =
        || error_page(StatusCode::NOT_FOUND, "the console is off: start this node with --console");
    let refusal = (!frontend.config.console).then(off);
    let mut response = match (refusal, path.and_then(|path| path.strip_prefix("api/"))) {
        (None, Some(name)) => gateway::call(frontend, client, name, head, body).await,
        (refusal, _) => {
            refusal.unwrap_or_else(|| file(frontend, client, head, path)).map(Body::Whole)
        }
    };
    let header = |(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value));
    for (name, value) in HEADERS.map(header) {
        response.headers_mut().insert(name, value);
    }
    response
}

fn file(frontend: &Frontend, client: &Client, head: &Parts, path: Option<&str>) -> Response<Bytes> {
    let name = match path {
        _ if head.method != Method::GET => {
            return error_page(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
        }
        None if ["/", "/console"].contains(&head.uri.path()) => {
            let mut moved = error_page(StatusCode::FOUND, CONSOLE_PATH);
            moved.headers_mut().insert(LOCATION, HeaderValue::from_static("console/"));
            return moved;
        }
        None => return error_page(StatusCode::NOT_FOUND, "404 page not found"),
        Some("settings.json") => {
            let keyspace = frontend.select(client, &head.headers).ok();
            let user = client.certificate.as_ref().map(|user| &user.name);
            let settings = serde_json::json!({ "keyspace": keyspace, "certificate_user": user });
            return page("application/json", settings.to_string());
        }
        Some("") => "index.html",
        Some(name) => name,
    };
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    match FILES.iter().find(|(known, _)| *known == name) {
        Some(&(_, content)) => page(kind, content),
        None => error_page(StatusCode::NOT_FOUND, "404 page not found"),
    }
}
