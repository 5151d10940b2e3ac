//! Objects with the sizes and shapes of those in a real cluster, in the encodings that API servers use.
//!
//! Built-in kinds are stored as protobuf, and custom resources as JSON. The metadata has the structure of Kubernetes,
//! including `managedFields`. Spec and status are lists of texts with the usual number and length.

use bytes::Bytes;
use prost::Message as _;

use crate::workload::Random;

/// The beginning of all objects that are stored as protobuf.
const PROTOBUF: &[u8] = b"k8s\0";

/// The kinds of objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The heartbeat of a node.
    Lease,
    Node,
    Pod,
    Event,
    EndpointSlice,
    /// A custom resource.
    Custom,
}

/// What objects of a kind look like.
struct Shape {
    api: &'static str,
    kind: &'static str,
    /// Where the API server stores them.
    path: &'static str,
    /// The number of labels and annotations.
    labels: u64,
    /// The lowest and highest number of texts in spec and status.
    spec: (u64, u64),
    status: (u64, u64),
    /// The average length of these texts.
    text_bytes: u64,
}

impl Kind {
    pub(super) const ALL: [Self; 6] =
        [Self::Lease, Self::Node, Self::Pod, Self::Event, Self::EndpointSlice, Self::Custom];

    #[rustfmt::skip]
    fn shape(self) -> Shape {
        match self {
            Self::Lease => Shape { api: "coordination.k8s.io/v1", kind: "Lease", path: "leases/kube-node-lease",
                labels: 0, spec: (3, 3), status: (0, 0), text_bytes: 16 },
            // Half of a node's status is the list of its images.
            Self::Node => Shape { api: "v1", kind: "Node", path: "minions",
                labels: 15, spec: (4, 8), status: (60, 120), text_bytes: 90 },
            Self::Pod => Shape { api: "v1", kind: "Pod", path: "pods",
                labels: 8, spec: (40, 120), status: (15, 30), text_bytes: 40 },
            Self::Event => Shape { api: "v1", kind: "Event", path: "events",
                labels: 0, spec: (8, 12), status: (0, 0), text_bytes: 30 },
            Self::EndpointSlice => Shape { api: "discovery.k8s.io/v1", kind: "EndpointSlice", path: "endpointslices",
                labels: 4, spec: (5, 100), status: (0, 0), text_bytes: 60 },
            Self::Custom => Shape { api: "example.com/v1", kind: "NodeNetwork", path: "example.com/nodenetworks",
                labels: 4, spec: (10, 30), status: (5, 20), text_bytes: 50 },
        }
    }

    /// The common beginning of the keys of this kind.
    pub(super) fn prefix(self, root: &str) -> String {
        format!("{root}{}/", self.shape().path)
    }

    /// The key of an object. `life` distinguishes objects that replace each other.
    pub(super) fn key(self, root: &str, number: u64, life: u64) -> Bytes {
        let name = name(self, number, life);
        let key = match self {
            Self::Lease | Self::Node | Self::Custom => format!("{}{name}", self.prefix(root)),
            Self::Pod | Self::Event | Self::EndpointSlice => {
                format!("{}{}/{name}", self.prefix(root), namespace(number))
            }
        };
        key.into()
    }

    /// A version of an object. All versions have the same metadata, except for the time of the last change.
    pub(super) fn value(self, number: u64, life: u64, version: u64) -> Bytes {
        let shape = self.shape();
        let own = &mut Random::new(number ^ life << 32 ^ (self as u64) << 56);
        let meta = ObjectMeta {
            name: name(self, number, life),
            namespace: namespace(number),
            uid: uid(own),
            creation_timestamp: Some(Time { seconds: 1_800_000_000 + own.below(1 << 20) }),
            labels: (0..shape.labels).map(|_| label(own)).collect(),
            managed_fields: managed_fields(&shape, own, version),
        };
        let count = |(low, high): (u64, u64), own: &mut Random| low + own.below(high - low + 1);
        let (spec, status) = (count(shape.spec, own), count(shape.status, own));
        let spec = Texts { texts: (0..spec).map(|_| text(own, shape.text_bytes)).collect() };
        // Each version has another status, or another spec if there is no status.
        let changed = &mut Random::new(own.next_u64() ^ version);
        let mut status =
            Texts { texts: (0..status).map(|_| text(own, shape.text_bytes)).collect() };
        status.texts.push(text(changed, shape.text_bytes));
        let object = Object { meta: Some(meta), spec: Some(spec), status: Some(status) };
        if self == Self::Custom { object.json(&shape) } else { object.protobuf(&shape) }
    }
}

/// A version of one of the `count` objects of a cluster. Objects of a kind have neighbouring numbers. For each node there
/// are 30 pods, 60 events, 3 endpoint slices and 5 custom resources.
pub(crate) fn of_cluster(number: u64, count: u64, version: u64) -> Bytes {
    let kind = match u128::from(number) * 100 / u128::from(count) {
        0 => Kind::Node,
        1 => Kind::Lease,
        2..32 => Kind::Pod,
        32..92 => Kind::Event,
        92..95 => Kind::EndpointSlice,
        _ => Kind::Custom,
    };
    kind.value(number, 0, version % (1 << 20))
}

fn name(kind: Kind, number: u64, life: u64) -> String {
    let mut hash = Random::new(number << 20 ^ life);
    match kind {
        Kind::Lease | Kind::Node | Kind::Custom => format!("node-{number:05}.example.internal"),
        Kind::Pod => format!("service-{}-{:08x}-{:04x}", number % 997, number, hash.below(1 << 16)),
        Kind::Event => format!("service-{}.{:016x}", number % 997, hash.next_u64()),
        Kind::EndpointSlice => format!("service-{}-{:05x}", number % 997, number),
    }
}

/// Each namespace has about a hundred pods.
fn namespace(number: u64) -> String {
    format!("team-{}", number / 100)
}

fn uid(random: &mut Random) -> String {
    let (high, low) = (random.next_u64(), random.next_u64());
    let (time, middle, version) = (high >> 32, high >> 16 & 0xffff, high & 0xfff);
    format!(
        "{time:08x}-{middle:04x}-4{version:03x}-{:04x}-{:012x}",
        low >> 48,
        low & 0xffff_ffff_ffff
    )
}

/// Words that occur in the names of many fields, labels and images.
const WORDS: [&str; 16] = [
    "app",
    "kubernetes",
    "io",
    "name",
    "container",
    "volume",
    "registry",
    "status",
    "config",
    "service",
    "node",
    "port",
    "image",
    "token",
    "probe",
    "memory",
];

/// A text of about `bytes` bytes that compresses like real ones.
fn text(random: &mut Random, bytes: u64) -> String {
    let mut text = String::new();
    let length = usize::try_from(bytes / 2 + random.below(bytes.max(1))).unwrap_or(0);
    while text.len() < length {
        if random.below(4) == 0 {
            text.push_str(&format!("{:x}", random.below(1 << 32)));
        } else {
            text.push_str(WORDS[usize::try_from(random.below(16)).unwrap_or(0)]);
        }
        text.push('/');
    }
    text
}

fn label(random: &mut Random) -> Label {
    Label { key: text(random, 30), value: text(random, 20) }
}

/// Which component has set which field. For most objects, this is a third of their size.
fn managed_fields(shape: &Shape, random: &mut Random, version: u64) -> Vec<ManagedFields> {
    let fields = |count: u64, random: &mut Random| {
        let names: Vec<String> = (0..count)
            .map(|_| {
                format!("\"f:{}\":{{}}", WORDS[usize::try_from(random.below(16)).unwrap_or(0)])
            })
            .collect();
        format!("{{\"f:metadata\":{{\"f:labels\":{{}}}},\"f:spec\":{{{}}}}}", names.join(","))
    };
    let managers = [("kube-controller-manager", shape.spec.1), ("kubelet", shape.status.1)];
    let managers = managers.into_iter().filter(|(_, count)| *count > 0);
    managers
        .map(|(manager, count)| ManagedFields {
            manager: manager.to_owned(),
            operation: "Update".to_owned(),
            api_version: shape.api.to_owned(),
            time: Some(Time { seconds: 1_800_000_000 + version }),
            fields_type: "FieldsV1".to_owned(),
            fields: fields(count, random),
        })
        .collect()
}

/// The envelope of objects that are stored as protobuf: `runtime.Unknown`.
#[derive(Clone, PartialEq, prost::Message)]
struct Unknown {
    #[prost(message, optional, tag = "1")]
    type_meta: Option<TypeMeta>,
    #[prost(bytes = "bytes", tag = "2")]
    raw: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Object {
    #[prost(message, optional, tag = "1")]
    meta: Option<ObjectMeta>,
    #[prost(message, optional, tag = "2")]
    spec: Option<Texts>,
    #[prost(message, optional, tag = "3")]
    status: Option<Texts>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Texts {
    #[prost(string, repeated, tag = "1")]
    texts: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ObjectMeta {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(message, optional, tag = "8")]
    creation_timestamp: Option<Time>,
    #[prost(message, repeated, tag = "11")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "17")]
    managed_fields: Vec<ManagedFields>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Time {
    #[prost(uint64, tag = "1")]
    seconds: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Label {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ManagedFields {
    #[prost(string, tag = "1")]
    manager: String,
    #[prost(string, tag = "2")]
    operation: String,
    #[prost(string, tag = "3")]
    api_version: String,
    #[prost(message, optional, tag = "4")]
    time: Option<Time>,
    #[prost(string, tag = "6")]
    fields_type: String,
    #[prost(string, tag = "7")]
    fields: String,
}

impl Object {
    fn protobuf(&self, shape: &Shape) -> Bytes {
        let type_meta = TypeMeta { api_version: shape.api.to_owned(), kind: shape.kind.to_owned() };
        let raw = self.encode_to_vec().into();
        let unknown = Unknown { type_meta: Some(type_meta), raw };
        [PROTOBUF, &unknown.encode_to_vec()].concat().into()
    }

    fn json(&self, shape: &Shape) -> Bytes {
        let meta = self.meta.clone().unwrap_or_default();
        let labels =
            meta.labels.iter().map(|Label { key, value }| (key.clone(), value.clone().into()));
        let managed = meta.managed_fields.iter().map(|managed| {
            let fields: serde_json::Value = serde_json::from_str(&managed.fields).unwrap_or_default();
            serde_json::json!({ "manager": managed.manager, "operation": managed.operation, "fieldsV1": fields })
        });
        let texts = |texts: &Option<Texts>| texts.clone().unwrap_or_default().texts;
        let object = serde_json::json!({
            "apiVersion": shape.api,
            "kind": shape.kind,
            "metadata": {
                "name": meta.name,
                "uid": meta.uid,
                "labels": labels.collect::<serde_json::Map<_, _>>(),
                "managedFields": managed.collect::<Vec<_>>(),
            },
            "spec": { "entries": texts(&self.spec) },
            "status": { "entries": texts(&self.status) },
        });
        object.to_string().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_have_the_usual_sizes() {
        for (kind, low, high) in [
            (Kind::Lease, 200, 800),
            (Kind::Node, 6_000, 20_000),
            (Kind::Pod, 3_000, 12_000),
            (Kind::Event, 300, 1_500),
            (Kind::EndpointSlice, 500, 12_000),
            (Kind::Custom, 1_000, 8_000),
        ] {
            let sizes: Vec<usize> = (0..200).map(|number| kind.value(number, 0, 1).len()).collect();
            let average = sizes.iter().sum::<usize>() / sizes.len();
            assert!((low..high).contains(&average), "{kind:?}: {average}");
        }
    }

    #[test]
    fn a_new_version_differs_but_is_the_same_object() {
        let (old, new) = (Kind::Pod.value(7, 0, 1), Kind::Pod.value(7, 0, 2));
        assert_ne!(old, new);
        let meta = |value: &Bytes| {
            let unknown = Unknown::decode(&value[PROTOBUF.len()..]).unwrap();
            Object::decode(unknown.raw).unwrap().meta.unwrap()
        };
        assert_eq!((meta(&old).uid, meta(&old).name), (meta(&new).uid, meta(&new).name));
        assert_ne!(
            Kind::Pod.key("/r/", 7, 0),
            Kind::Pod.key("/r/", 7, 1),
            "a replaced pod has another name"
        );
        let custom: serde_json::Value =
            serde_json::from_slice(&Kind::Custom.value(1, 0, 1)).unwrap();
        assert_eq!(custom["kind"], "NodeNetwork");
    }
}
