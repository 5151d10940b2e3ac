//! An object store in memory, for tests and the simulator.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::store::{NAMES_MAX, StoreError, StoreReply, StoreRequest, StoreResult};
use crate::{Coroutine, Effect, EffectResult, Io};

/// A store that never fails. It neither compresses nor checks its objects.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    /// The content of each object, by its name.
    pub objects: BTreeMap<String, Bytes>,
    /// The number of executed requests.
    pub requests: u64,
}

impl MemoryStore {
    /// Executes a request.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] and [`StoreError::Exists`].
    pub fn execute(&mut self, request: StoreRequest) -> StoreResult {
        self.requests += 1;
        match request {
            StoreRequest::Create(name, _) if self.objects.contains_key(&name) => {
                Err(StoreError::Exists)
            }
            StoreRequest::Create(name, content) => {
                self.objects.insert(name, content);
                Ok(StoreReply::Done)
            }
            StoreRequest::Get(name) => {
                self.objects.get(&name).cloned().map(StoreReply::Object).ok_or(StoreError::NotFound)
            }
            StoreRequest::Peek(name) => {
                self.objects.get(&name).map(|_| StoreReply::Done).ok_or(StoreError::NotFound)
            }
            StoreRequest::List { directory, after, skips_empty } => {
                let later = self
                    .with_prefix(format!("{directory}/"))
                    .filter(|&name| Some(name) > after.as_ref())
                    .filter(|&name| !skips_empty || !self.objects[name].is_empty());
                Ok(StoreReply::Names(later.take(NAMES_MAX).cloned().collect()))
            }
            StoreRequest::Directories(directory) => {
                let prefix = if directory.is_empty() { directory } else { format!("{directory}/") };
                let start = prefix.len();
                let child =
                    |name: &String| Some(name[..start + name[start..].find('/')?].to_owned());
                let mut names: Vec<String> = self.with_prefix(prefix).filter_map(child).collect();
                names.dedup();
                names.sort();
                Ok(StoreReply::Names(names))
            }
            StoreRequest::Delete(names) => {
                for name in names {
                    self.objects.remove(&name);
                }
                Ok(StoreReply::Done)
            }
        }
    }

    /// Runs work that needs nothing but this store.
    ///
    /// # Panics
    /// If the work needs anything but a request to the store, such as a query to a range.
    pub fn run<T: 'static, F>(&mut self, work: impl FnOnce(Io) -> F) -> T
    where
        F: Future<Output = T> + Send + 'static,
    {
        Coroutine::new(1, work).run(|effect| match effect {
            Effect::Store(request) => EffectResult::Store(self.execute(request)),
            other => panic!("a store cannot execute {other:?}"),
        })
    }

    fn with_prefix(&self, prefix: String) -> impl Iterator<Item = &String> {
        let names = self.objects.range(prefix.clone()..).map(|(name, _)| name);
        names.take_while(move |name| name.starts_with(&prefix))
    }
}
