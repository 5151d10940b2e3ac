//! The values of options that are lists.

/// The items between the commas. Spaces and empty items do not count, because templates leave them behind.
pub(crate) fn items(list: Option<&str>) -> impl Iterator<Item = &str> {
    list.unwrap_or_default().split(',').map(str::trim).filter(|item| !item.is_empty())
}
