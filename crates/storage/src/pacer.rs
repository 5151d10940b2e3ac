//! The interface through which background work spends its budget of time.

/// Limits the share of the time that background work takes. The caller implements it, because this crate has no clock.
pub trait Pacer: std::fmt::Debug + Send + Sync {
    /// The calling thread begins background work, or continues it after it has waited for something.
    fn resume(&self) {}

    /// The calling thread has done a small piece of work. Sleeps if the budget is used up.
    fn pause(&self) {}

    /// Like [`Pacer::resume`], for a thread that must not sleep. If this returns false, it should postpone the work.
    fn try_resume(&self) -> bool {
        true
    }

    /// Like [`Pacer::pause`], without sleeping.
    fn charge(&self) {}
}

/// An unlimited budget.
#[derive(Clone, Copy, Debug)]
pub struct Unpaced;

impl Pacer for Unpaced {}
