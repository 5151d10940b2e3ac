//! Fuzz targets for code that parses user input. The crate `fuzz` runs them.
//!
//! Each function returns whether it accepted the input, and panics if the parser violates a guarantee. The functions
//! `..._samples` return valid inputs from which a fuzzer can start.

use clap::Parser as _;

use crate::commands::{txn, words};
use crate::print::text;

/// The script of a transaction. Each line is also parsed as words, a duration, URLs, an endpoint and a command line.
#[must_use]
pub fn command_text(data: &[u8]) -> bool {
    for line in data.split(|&byte| byte == b'\n') {
        if let Ok(found) = words::split(line) {
            let quoted: Vec<String> =
                found.iter().map(|word| text::quoted(word.as_encoded_bytes())).collect();
            assert_eq!(
                words::split(quoted.join(" ").as_bytes()),
                Ok(found),
                "quoted words can be parsed again"
            );
        }
        let Ok(line) = str::from_utf8(line) else { continue };
        let _no_panic = text::parse_duration(line).map(text::duration);
        for url in net::Url::list(line).unwrap_or_default() {
            assert_eq!(url.to_string().parse(), Ok(url), "a printed URL can be parsed again");
        }
        if let Ok(endpoint) = client::Endpoint::parse(line) {
            let again = client::Endpoint::parse(endpoint.as_str());
            assert_eq!(again, Ok(endpoint), "a printed endpoint can be parsed again");
        }
        let words = line.split_whitespace().map(str::to_owned);
        let parsed = crate::Cli::try_parse_from(std::iter::once("quorate".to_owned()).chain(words));
        if let Err(usage) = parsed {
            assert!(!usage.to_string().is_empty(), "an error has a message");
        }
    }
    txn::read(data, false).is_ok()
}

/// Scripts of transactions, durations, URLs and commands.
#[must_use]
pub fn command_text_samples() -> Vec<Vec<u8>> {
    let texts: [&[u8]; 4] = [
        b"mod(\"a\") > \"0\"\nval(\"b\") = \"x y\"\n\nput a \"1 2\" --prev-kv\n\nget a --prefix\ndel b\n\n",
        b"lease(\"k\\x41\\u00e9\") != \"7\"\nver(\"a\") < \"3\"\n\n\nput 'a \"b\"' --lease=1 c\n\n",
        b"1m30s\n1.5h\n250ms\nhttp://[::1]:2380,http://a:1\nlocalhost:2379\n",
        b"get a b --limit=3 --rev 7\nlease grant 60\nmember add x --peer-urls=http://a:1\n",
    ];
    texts.map(<[u8]>::to_vec).to_vec()
}
