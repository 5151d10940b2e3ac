//! Access to the settings of a keyspace. An absent message means that each setting is absent.

use crate::quorate::v1::{
    Keyspace, KeyspaceCreateRequest, KeyspaceSettings, KeyspaceUpdateRequest,
};

impl Keyspace {
    /// The settings that apply to it.
    #[must_use]
    pub fn settings(&self) -> KeyspaceSettings {
        self.settings.clone().unwrap_or_default()
    }
}

impl KeyspaceCreateRequest {
    /// The settings that differ from the defaults.
    #[must_use]
    pub fn settings(&self) -> KeyspaceSettings {
        self.settings.clone().unwrap_or_default()
    }
}

impl KeyspaceUpdateRequest {
    /// The settings that change.
    #[must_use]
    pub fn settings(&self) -> KeyspaceSettings {
        self.settings.clone().unwrap_or_default()
    }
}

/// Writes and reads a split mode by its name. The generated field is only a number.
pub(crate) mod split_mode {
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use crate::quorate::v1::SplitMode;

    pub(crate) fn serialize<S: Serializer>(number: &Option<i32>, to: S) -> Result<S::Ok, S::Error> {
        let mode = number.map(|number| SplitMode::try_from(number).unwrap_or_default());
        mode.map(|mode| mode.as_str_name()).serialize(to)
    }

    pub(crate) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Option<i32>, D::Error> {
        let Some(name) = Option::<String>::deserialize(from)? else { return Ok(None) };
        match SplitMode::from_str_name(&name) {
            Some(mode) => Ok(Some(mode.into())),
            None => Err(D::Error::custom(format!("unknown split mode {name:?}"))),
        }
    }
}
