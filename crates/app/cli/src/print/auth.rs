//! The responses about users and roles.

use std::fmt::Write as _;

use proto::authpb::{Permission, permission::Type};
use proto::etcdserverpb as pb;

use super::json::{self, Json, Object};
use super::kv::fields_header;
use super::output::Data;
use super::text::quoted;
use super::{Show, Style};

/// A response in its two forms.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) header: Option<pb::ResponseHeader>,
    pub(crate) text: Vec<u8>,
    /// The fields of the JSON object after the header.
    pub(crate) fields: Object,
}

impl Show<Data> for Reply {
    fn simple(&self, _style: Style, out: &mut Data) {
        out.push(&self.text);
    }

    fn fields(&self, style: Style, out: &mut String) {
        fields_header(self.header.as_ref(), style, out);
        self.fields.write_fields(out);
    }

    fn json(&self, _style: Style) -> Json {
        Object::default().with_nonzero("header", self.header.as_ref()).and(&self.fields).into()
    }
}

impl Show<Data> for pb::AuthRoleListResponse {
    fn simple(&self, _style: Style, out: &mut Data) {
        for role in &self.roles {
            out.line(role);
        }
    }

    fn fields(&self, style: Style, out: &mut String) {
        fields_header(self.header.as_ref(), style, out);
        out.push_str("\"Roles\" :");
        for role in &self.roles {
            let _infallible = write!(out, " {}", quoted(role.as_bytes()));
        }
        out.push('\n');
    }

    fn json(&self, _style: Style) -> Json {
        let object = Object::default().with_nonzero("header", self.header.as_ref());
        object.with_nonzero("roles", json::list(self.roles.iter().cloned())).into()
    }
}

/// A role with its permissions. The response does not contain its name.
#[derive(Debug)]
pub(crate) struct Role {
    pub(crate) name: String,
    pub(crate) response: pb::AuthRoleGetResponse,
}

impl Show<Data> for Role {
    fn simple(&self, _style: Style, out: &mut Data) {
        out.line(format!("Role {}", self.name));
        for (heading, only) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            out.line(heading);
            let applies = |one: &&Permission| [only, Type::Readwrite].contains(&one.perm_type());
            for Permission { key, range_end, .. } in self.response.perm.iter().filter(applies) {
                out.push("\t");
                out.push(describe_keys(key, range_end));
                if !key.is_empty() && client::kv::prefix_end(key) == *range_end {
                    out.push([b" (prefix ", &key[..], b")"].concat());
                }
                out.line("");
            }
        }
    }

    fn fields(&self, style: Style, out: &mut String) {
        fields_header(self.response.header.as_ref(), style, out);
        for permission in &self.response.perm {
            let _infallible = writeln!(
                out,
                "\"PermType\" :  {}\n\"Key\" : {}\n\"RangeEnd\" : {}",
                permission.perm_type().as_str_name(),
                quoted(&permission.key),
                quoted(&permission.range_end)
            );
        }
    }

    fn json(&self, _style: Style) -> Json {
        let object = Object::default().with_nonzero("header", self.response.header.as_ref());
        object.with_nonzero("perm", json::list(&self.response.perm)).into()
    }
}

/// The keys of a permission, in the notation of etcdctl.
pub(crate) fn describe_keys(key: &[u8], range_end: &[u8]) -> Vec<u8> {
    match range_end {
        [] => key.to_vec(),
        [0] => [b"[", key, b", <open ended>"].concat(),
        _ => [b"[", key, b", ", range_end, b")"].concat(),
    }
}
