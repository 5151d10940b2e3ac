//! The responses about users and roles.

use proto::etcdserverpb as pb;

use super::json::{Json, Object};
use super::{Show, Style};

/// A response in its two forms.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) header: Option<pb::ResponseHeader>,
    pub(crate) text: String,
    /// The fields of the JSON object after the header.
    pub(crate) fields: Object,
}

impl Show for Reply {
    fn simple(&self, _style: Style, out: &mut String) {
        out.push_str(&self.text);
    }

    fn fields(&self, style: Style, out: &mut String) {
        super::kv::fields_header(self.header.as_ref(), style, out);
        self.fields.write_fields(out);
    }

    fn json(&self, _style: Style) -> Json {
        Object::default().with_nonzero("header", self.header.as_ref()).and(&self.fields).into()
    }
}
