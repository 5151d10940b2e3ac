//! Uses the client `etcd-client` from crates.io: main use ENDPOINT CA CERTIFICATE KEY

use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, EventType, Identity, PutOptions,
    TlsOptions, Txn, TxnOp, WatchOptions,
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().collect();
    let [_, _, endpoint, ca, certificate, key] = &args[..] else {
        return Err("five arguments".into());
    };
    let identity = Identity::from_pem(std::fs::read(certificate)?, std::fs::read(key)?);
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(std::fs::read(ca)?))
        .identity(identity);
    let options = ConnectOptions::new().with_tls(tls).with_user("app", "secret");
    let mut client = Client::connect([format!("https://{endpoint}")], Some(options)).await?;
    let first = client.put("rust/a", "1", None).await?.header().ok_or("no header")?.revision();
    let txn = Txn::new()
        .when([Compare::value("rust/a", CompareOp::Equal, "1")])
        .and_then([TxnOp::put("rust/a", "2", None)]);
    assert!(client.txn(txn).await?.succeeded());
    assert_eq!(client.get("rust/a", None).await?.kvs()[0].value_str()?, "2");
    let lease = client.lease_grant(60, None).await?.id();
    client.put("rust/b", "3", Some(PutOptions::new().with_lease(lease))).await?;
    client.lease_revoke(lease).await?;
    let options = WatchOptions::new().with_prefix().with_start_revision(first);
    let mut events = client.watch("rust/", Some(options)).await?;
    let mut seen = Vec::new();
    while seen.len() < 4 {
        let response = events.message().await?.ok_or("the watch has ended")?;
        for event in response.events() {
            let key = event.kv().ok_or("no key")?.key_str()?;
            seen.push((event.event_type() == EventType::Put, key.to_owned()));
        }
    }
    assert_eq!(
        seen,
        [(true, "rust/a"), (true, "rust/a"), (true, "rust/b"), (false, "rust/b")]
            .map(|(put, key)| (put, key.to_owned()))
    );
    let lock = client.lock("rust/lock", None).await?;
    client.unlock(lock.key()).await?;
    println!("ok");
    Ok(())
}
