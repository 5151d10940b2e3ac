//! Measures JSON without parsing it. Its memory depends on its structure: a check of three bytes takes two hundred.

use bounded::json::structure;

use crate::{Error, Limits};

/// The size of the status and the indexes of a check, which change without a registration.
pub(crate) const RESULT_BYTES: usize = 128;

/// Refuses a value or a request with more structure than any record has.
pub(crate) fn check_structure(json: &[u8], limits: &Limits) -> Result<(), Error> {
    let max = limits.record_bytes_max;
    let allowed_bytes = max + RESULT_BYTES * (limits.checks_max + 1);
    if json.len() > allowed_bytes && structure(json).nth(allowed_bytes).is_some() {
        return Err(Error::over_limit("the size of the JSON", "record_bytes_max", max));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::to_json;

    #[test]
    fn only_texts_may_make_a_value_large() {
        let limits = Limits::default();
        assert!(check_structure(&to_json(&"\"[],[],\\".repeat(50_000)), &limits).is_ok());
        assert!(check_structure(&to_json(&vec!["\\"; 50_000]), &limits).is_err());
    }
}
