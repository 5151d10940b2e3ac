//! Reads every object that a restore of any moment of a chain could need.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::format::{Changes, Head};
use crate::packs::OpenSegment;
use crate::{BackupError, ChainInfo, Io, summary};

/// A verification ends after this number of errors.
const ERRORS_MAX: usize = 20;

/// The result of [`ChainInfo::verify`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Verified {
    /// The number of intact bases, segments and summaries.
    pub objects: u64,
    /// The size of their changes, without compression.
    pub bytes: u64,
    /// The first 20 objects that are missing, corrupt or foreign.
    pub errors: Vec<BackupError>,
}

impl Verified {
    /// Records an error that means corruption, and returns `Ok(None)` for it. Passes on values and all other errors.
    fn note<T>(&mut self, result: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
        match result {
            Err(error) if error.is_corruption() => {
                self.errors.push(error);
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

impl ChainInfo {
    /// Checks the hashes, the chain and each change. It calls `progress` with the numbers of the checked and of all segments.
    ///
    /// # Errors
    /// If the store fails. Corrupt objects are no error here: the result lists them.
    pub async fn verify(
        &self,
        io: &Io,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<Verified, BackupError> {
        let mut verified = Verified::default();
        let first = self.bases[0].number;
        let mut bases = self.bases.iter().peekable();
        let mut base_number = first;
        // For each length of a block, the hash of the segment before the current block. A segment is a block of length 1.
        let mut starts = BTreeMap::<u64, Option<Bytes>>::new();
        let lengths = [&[1], &summary::LENGTHS[..]].concat();
        for number in first..=self.last_segment {
            // All heads with this number must have the hash of the segment.
            let mut hash = None;
            for &len in &lengths {
                if !(number - base_number).is_multiple_of(len) || (len > 1 && number == base_number)
                {
                    break;
                }
                let name = self.directory.changes(number, len);
                let head = self.check(io, &name, len == 1, &mut hash, &mut verified).await;
                if let Some(head) = verified.note(head)?.flatten()
                    && let Some(Some(start)) = starts.get(&len)
                {
                    verified
                        .note(head.check_follows(&self.directory.segment(number - len), start))?;
                }
                starts.insert(len, hash.clone());
            }
            while let Some(&base) = bases.next_if(|base| base.number == number) {
                let head = self
                    .check(io, &self.directory.base(base), true, &mut hash, &mut verified)
                    .await;
                verified.note(head)?;
                base_number = number;
                starts.extend(lengths.iter().map(|&len| (len, hash.clone())));
            }
            progress(number - first + 1, self.last_segment - first + 1);
            if verified.errors.len() >= ERRORS_MAX {
                break;
            }
        }
        if let Some(open) = &self.open {
            let previous =
                if verified.errors.is_empty() { starts.remove(&1).flatten() } else { None };
            let checked = self.check_open(io, open, previous, &mut verified).await;
            verified.note(checked)?;
        }
        if !verified.errors.is_empty() {
            // Objects that have expired during the verification are not corrupt. If there are any, verify the rest of the chain again.
            let oldest = self.directory.list_bases(io).await?.first().map(|base| base.number);
            if oldest > Some(first) {
                let mut rest = self.clone();
                rest.bases.retain(|base| Some(base.number) >= oldest);
                if !rest.bases.is_empty() {
                    return rest.verify_again(io).await;
                }
            }
        }
        Ok(verified)
    }

    /// Calls `verify` through a box, which a recursive `async fn` needs.
    fn verify_again<'a>(
        &'a self,
        io: &'a Io,
    ) -> std::pin::Pin<Box<dyn Future<Output = Result<Verified, BackupError>> + Send + 'a>> {
        Box::pin(self.verify(io, |_, _| {}))
    }

    async fn check(
        &self,
        io: &Io,
        name: &str,
        is_required: bool,
        hash: &mut Option<Bytes>,
        verified: &mut Verified,
    ) -> Result<Option<Head>, BackupError> {
        let Some(head) = Head::find(io, name).await? else {
            return if is_required { Err(BackupError::missing(name)) } else { Ok(None) };
        };
        if *hash.get_or_insert_with(|| Bytes::copy_from_slice(&head.hash)) != head.hash {
            let segment = self.directory.segment(head.number);
            return Err(BackupError::invalid(
                name,
                format!("it does not end with {segment}: one of them is from another history"),
            ));
        }
        self.check_changes(io, &head, verified).await?;
        Ok(Some(head))
    }

    /// `previous` is the hash of the last closed segment, if that is known.
    async fn check_open(
        &self,
        io: &Io,
        open: &OpenSegment,
        previous: Option<Bytes>,
        verified: &mut Verified,
    ) -> Result<(), BackupError> {
        let head = open.read(io, &self.directory).await?;
        if let Some(hash) = previous {
            head.check_follows(&self.directory.segment(self.last_segment), &hash)?;
        }
        self.check_changes(io, &head, verified).await
    }

    async fn check_changes(
        &self,
        io: &Io,
        head: &Head,
        verified: &mut Verified,
    ) -> Result<(), BackupError> {
        crate::archive::description_of(head)?;
        let mut changes = Changes::new(&self.directory, head);
        while changes.next(io).await?.is_some() {}
        verified.objects += 1;
        verified.bytes = verified.bytes.saturating_add(head.bytes);
        Ok(())
    }
}
