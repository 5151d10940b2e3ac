//! The role of a range in its keyspace: the only range, the sequencer, or a data range.

use std::sync::Arc;

use mvcc::engine::Engine;

use super::write::WriteContext;
use super::{DataRange, DataSpan, Layout};
use crate::error::Error;
use crate::machine::Machine;
use crate::request::Request;

/// The rows of a state determine its role.
pub(crate) enum Role {
    /// The only range.
    Whole,
    Sequencer(Arc<Layout>),
    Data(Box<DataRange>),
}

/// What the evaluation of one request needs from the role.
pub(crate) enum Scope {
    /// Nothing: the request concerns only this range.
    Local,
    Sequencer(Arc<Layout>),
    Data(Result<WriteContext, Error>),
}

impl<E: Engine> Machine<E> {
    /// Reads the role and the timeline of this range from its state. Call this once, before the first entry of the log.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn read_role(&mut self) -> Result<(), Error> {
        let view = self.view();
        self.timeline = crate::timelines::Lineage::of(&view)?.current().map(|timeline| timeline.id);
        self.role = match (Layout::of(&view)?, DataSpan::of(&view)?) {
            (Some(layout), _) => Role::Sequencer(Arc::new(layout)),
            (None, Some(span)) => Role::Data(Box::new(DataRange::new(span, view.applied()))),
            (None, None) => Role::Whole,
        };
        Ok(())
    }

    /// The data ranges, if this is the sequencer of a split keyspace.
    #[must_use]
    pub fn layout(&self) -> Option<&Arc<Layout>> {
        if let Role::Sequencer(layout) = &self.role { Some(layout) } else { None }
    }

    /// The writes of this replica, if it belongs to a data range.
    #[must_use]
    pub fn data_range(&self) -> Option<&DataRange> {
        if let Role::Data(data) = &self.role { Some(data) } else { None }
    }

    /// See [`Machine::data_range`].
    pub fn data_range_mut(&mut self) -> Option<&mut DataRange> {
        if let Role::Data(data) = &mut self.role { Some(data) } else { None }
    }

    pub(crate) fn scope(&mut self, request: &Request) -> Scope {
        match (&mut self.role, &mut self.leading) {
            (Role::Sequencer(layout), _) => Scope::Sequencer(Arc::clone(layout)),
            (Role::Data(data), _) if data.span.refuses(request) => {
                Scope::Data(Err(Error::RangeChanged))
            }
            (Role::Data(data), Some(leading)) if request.concerns_keys() => {
                Scope::Data(data.context(
                    &self.state.view(),
                    request,
                    leading.overlay.len(),
                    &mut leading.keyspace.checks,
                    self.recoveries,
                ))
            }
            _ => Scope::Local,
        }
    }
}
