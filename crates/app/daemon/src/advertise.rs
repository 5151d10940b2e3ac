//! The URLs that a node advertises if it listens on all addresses (`0.0.0.0` or `::`).
//!
//! Others cannot connect to such an address. So the node advertises the address from which it sends to other
//! networks, like etcd.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use net::{Host, Url};

/// Returns the URLs at which others reach a node that listens on `listen`. `flag` is the option that sets them
/// explicitly. Adds a warning if this machine has no address for others; then the URLs only work on this machine.
pub(crate) fn reachable(flag: &str, listen: &[Url], warnings: &mut Vec<String>) -> Vec<Url> {
    reachable_at(flag, listen, warnings, own_address)
}

/// Adds a warning if the operator has set URLs to which others cannot connect.
pub(crate) fn check(flag: &str, advertised: &[Url], warnings: &mut Vec<String>) {
    for url in advertised.iter().filter(|url| unspecified(url).is_some()) {
        warnings.push(format!(
            "--{flag}={url}: others cannot connect to this address. Set --{flag} to an address of this machine"
        ));
    }
}

/// The address of a URL, if it stands for all addresses of a machine.
pub(crate) fn unspecified(url: &Url) -> Option<IpAddr> {
    url.name()?.parse().ok().filter(IpAddr::is_unspecified)
}

fn reachable_at(
    flag: &str,
    listen: &[Url],
    warnings: &mut Vec<String>,
    own_address: impl Fn(IpAddr) -> Option<IpAddr>,
) -> Vec<Url> {
    let mut urls: Vec<Url> = Vec::new();
    for listened in listen {
        let mut url = listened.clone();
        if let Some(all) = unspecified(listened)
            && let Host::Tcp { name, .. } = &mut url.host
        {
            let own = own_address(all);
            *name = own.map_or_else(|| "localhost".to_owned(), |own| own.to_string());
            if own.is_none() {
                warnings.push(format!(
                    "this member listens on {listened}, but has no default route that shows its address, so it \
                     advertises {url}: set --{flag} to a URL that others can reach"
                ));
            }
        }
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    urls
}

/// The address from which this machine sends to other networks, or `None` if it has no default route. `listen` is
/// `0.0.0.0`, or `::`, which also accepts IPv4. etcd prefers IPv4, too.
fn own_address(listen: IpAddr) -> Option<IpAddr> {
    // These addresses are reserved for documentation. So only the default route leads to them.
    let elsewhere_4 = Ipv4Addr::new(203, 0, 113, 1);
    let elsewhere_6 = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
    source_address(Ipv4Addr::UNSPECIFIED.into(), elsewhere_4.into())
        .or_else(|| listen.is_ipv6().then(|| source_address(listen, elsewhere_6.into())).flatten())
}

/// The address from which this machine sends to `to`. Connecting a UDP socket selects it, and sends nothing.
fn source_address(any: IpAddr, to: IpAddr) -> Option<IpAddr> {
    const DISCARD_PORT: u16 = 9;
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).ok()?;
    socket.connect(SocketAddr::new(to, DISCARD_PORT)).ok()?;
    let address = socket.local_addr().ok()?.ip();
    Some(address).filter(|address| !address.is_loopback() && !address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(urls: &[Url]) -> Vec<String> {
        urls.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_member_that_listens_on_all_addresses_advertises_its_own() {
        let listen = Url::list("http://0.0.0.0:1,http://[::]:1,http://[::]:2,http://h:3").unwrap();
        let mut warnings = Vec::new();
        let found = reachable_at("f", &listen, &mut warnings, |_| Some([10, 0, 0, 7].into()));
        assert_eq!(texts(&found), ["http://10.0.0.7:1", "http://10.0.0.7:2", "http://h:3"]);
        assert_eq!(warnings, [""; 0]);
    }

    #[test]
    fn a_machine_without_a_default_route_names_the_missing_option() {
        let listen = Url::list("http://0.0.0.0:1").unwrap();
        let mut warnings = Vec::new();
        let found = reachable_at("advertise-client-urls", &listen, &mut warnings, |_| None);
        assert_eq!(texts(&found), ["http://localhost:1"]);
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].contains("set --advertise-client-urls"), "{warnings:?}");
    }
}
