//! The field [`Settings::next`] of the [next version](next), which only tests have.
//!
//! A build with this module also acts as the present release. That one would skip the field, so the functions `forget` remove it.

use cluster_version::{ClusterVersion, next};
use keyspace::Error;

use crate::change::Editor;
use crate::read::store;
use crate::{Catalog as _, Change, Settings, SettingsChange, keys};

pub(crate) fn forget_in_change(change: &mut Option<Change>) {
    if let Some(Change::Settings(change)) = change
        && !next::is_running()
    {
        change.next = 0;
    }
}

pub(crate) fn check_known(settings: Settings) -> Result<(), Error> {
    if settings.next == 0 || next::is_running() {
        Ok(())
    } else {
        Err(crate::read::of_later_release(&keys::SETTINGS))
    }
}

/// Gives the field a value when the version becomes active, so that each finalized cluster has it.
pub(crate) fn activate(editor: &mut Editor<'_, '_>, version: ClusterVersion) -> Result<(), Error> {
    if version == next::VERSION { raise(editor, 1) } else { Ok(()) }
}

#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn change(editor: &mut Editor<'_, '_>, change: SettingsChange) -> Result<(), Error> {
    if change.next == 0 {
        return Ok(());
    }
    // broken StoresNewFieldTooEarly: return raise(editor, change.next);
    editor.txn.version_record()?.require(next::VERSION)?;
    raise(editor, change.next)
}

fn raise(editor: &mut Editor<'_, '_>, value: u64) -> Result<(), Error> {
    let settings = editor.txn.settings()?;
    store(editor.txn, &keys::SETTINGS, &Settings { next: settings.next.max(value), ..settings })
}
