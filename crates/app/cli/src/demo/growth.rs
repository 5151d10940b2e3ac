//! The keyspace that fills and splits: creates it, writes its keys, and follows its ranges and all other keyspaces.

use std::time::Duration;

use client::{Client, Config, Put};
use proto::quorate::v1 as pb;
use tokio::sync::watch;

/// The name of the keyspace.
pub(crate) const KEYSPACE: &str = "grow";
/// Its ranges split at this size.
const RANGE_BYTES: u64 = 1 << 20;
/// The keyspace is full at 16 MiB, after about a minute.
const KEYS: u32 = 4096;
const VALUE_BYTES: usize = 4096;
const WRITE_PAUSE: Duration = Duration::from_millis(10);
/// The time between two requests for the ranges.
const POLL: Duration = Duration::from_millis(500);

/// Where the keyspaces are, and the ranges of the one that splits.
#[derive(Debug, Clone, Default)]
pub(crate) struct Map {
    pub(crate) nodes: Vec<pb::Node>,
    pub(crate) keyspaces: Vec<pb::Keyspace>,
    /// The ranges that have keys, in key order.
    pub(crate) ranges: Vec<pb::Keyspace>,
}

impl Map {
    pub(crate) fn size_bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.size_bytes).sum()
    }

    fn id_of(&self, name: &str) -> Option<u64> {
        self.nodes.iter().find(|node| node.name == name).map(|node| node.id)
    }

    /// The locality of the node with this name. It explains why the only node of a zone has the most replicas.
    pub(crate) fn locality_of(&self, name: &str) -> String {
        let node = self.nodes.iter().find(|node| node.name == name);
        node.map(|node| node.locality.join(",")).unwrap_or_default()
    }

    /// The number of keyspaces that the node with this name leads.
    pub(crate) fn leaders_on(&self, name: &str) -> usize {
        let id = self.id_of(name);
        self.keyspaces.iter().filter(|keyspace| Some(keyspace.leader) == id).count()
    }

    /// The number of keyspaces in which the node with this name has a voter.
    pub(crate) fn replicas_on(&self, name: &str) -> usize {
        let Some(id) = self.id_of(name) else { return 0 };
        self.keyspaces.iter().filter(|keyspace| keyspace.voters.contains(&id)).count()
    }

    /// One character for each range, which shows the role of the node with this name.
    pub(crate) fn roles(&self, name: &str) -> String {
        let id = self.id_of(name);
        let role = |range: &pb::Keyspace| match id {
            Some(id) if range.leader == id => '●',
            Some(id) if range.voters.contains(&id) => '○',
            Some(id) if range.joining.contains(&id) || range.learners.contains(&id) => '+',
            _ => '·',
        };
        self.ranges.iter().map(role).collect()
    }
}

/// Starts the tasks, which end with the runtime. The map is empty until the keyspace exists.
pub(crate) fn start(config: Config) -> watch::Receiver<Map> {
    let (sender, receiver) = watch::channel(Map::default());
    let admin = Client::new(config.clone());
    tokio::spawn(async move {
        create(&admin).await;
        tokio::spawn(fill(Client::new(Config { keyspace: Some(KEYSPACE.into()), ..config })));
        loop {
            if let Ok(map) = read_map(&admin).await {
                sender.send_replace(map);
            }
            tokio::time::sleep(POLL).await;
        }
    });
    receiver
}

async fn create(admin: &Client) {
    let request = pb::KeyspaceCreateRequest {
        name: KEYSPACE.into(),
        settings: Some(pb::KeyspaceSettings {
            split: Some(pb::SplitMode::Always.into()),
            range_bytes: Some(RANGE_BYTES),
            ..Default::default()
        }),
        ..Default::default()
    };
    while create_keyspace(admin, &request).await.is_err() {
        tokio::time::sleep(POLL).await;
    }
}

/// Succeeds if the keyspace exists afterwards, because an earlier attempt without a response may have created it.
pub(super) async fn create_keyspace(
    admin: &Client,
    request: &pb::KeyspaceCreateRequest,
) -> client::Result<()> {
    match admin.keyspace_create(request).await {
        Err(error) if admin.keyspace(&request.name).await.is_err() => Err(error),
        _ => Ok(()),
    }
}

/// Reversed bits spread the keys evenly over the ranges.
fn key(number: u32) -> String {
    let kinds = ["carts", "orders", "orders", "orders", "products", "users", "users"];
    format!("/{}/{:03x}", kinds[number as usize % kinds.len()], number.reverse_bits() >> 20)
}

/// When the keyspace is full, only the reads continue. A few keys receive a quarter of them.
async fn fill(client: Client) {
    let mut written = 0;
    for number in (0..KEYS).cycle() {
        if written < KEYS {
            let value = format!(r#"{{"id":{written},"padding":"{}"}}"#, "x".repeat(VALUE_BYTES));
            written += u32::from(client.put(Put::new(key(written), value)).await.is_ok());
        }
        let _may_fail = client
            .get(client::Get::key(key(if number % 4 == 0 { number % 5 } else { number })))
            .await;
        tokio::time::sleep(WRITE_PAUSE).await;
    }
}

async fn read_map(admin: &Client) -> client::Result<Map> {
    let mut ranges = admin.ranges(KEYSPACE, None).await?;
    if ranges.len() > 1 {
        ranges.retain(|range| range.span.is_some());
    }
    let nodes = admin.nodes(pb::NodeListRequest::default()).await?.nodes;
    Ok(Map { nodes, keyspaces: admin.keyspaces().await?, ranges })
}
