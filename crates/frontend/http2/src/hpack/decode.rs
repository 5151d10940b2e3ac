//! Decodes the header blocks of requests.

use std::ops::Deref;

use bytes::Bytes;

use super::table::{ENTRY_OVERHEAD, Entry, Meaning, STATIC, Table, is_value, meaning};
use super::{huffman, integer};

/// A header block that cannot be decoded. The tables of both sides may differ after that, so the connection must end
/// (RFC 9113 §4.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

/// The name of a field. It is shared with the table if it comes from there.
#[derive(Debug)]
pub(crate) enum Name<'a> {
    Shared(&'a Bytes),
    Static(&'static str),
    Owned(Bytes),
}

impl Name<'_> {
    pub(crate) fn into_bytes(self) -> Bytes {
        match self {
            Name::Shared(bytes) => bytes.clone(),
            Name::Static(text) => Bytes::from_static(text.as_bytes()),
            Name::Owned(bytes) => bytes,
        }
    }
}

impl Deref for Name<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Name::Shared(bytes) => bytes,
            Name::Owned(bytes) => bytes,
            Name::Static(text) => text.as_bytes(),
        }
    }
}

/// A decoded field.
#[derive(Debug)]
pub(crate) struct Field<'a> {
    pub(crate) meaning: Meaning,
    /// Name and value contain only allowed characters, and the field is allowed in a request.
    pub(crate) valid: bool,
    pub(crate) name: Name<'a>,
    pub(crate) value: &'a [u8],
}

impl Field<'_> {
    /// The size that counts for SETTINGS_MAX_HEADER_LIST_SIZE (RFC 9113 §6.5.2).
    pub(crate) fn size(&self) -> usize {
        self.name.len() + self.value.len() + ENTRY_OVERHEAD
    }
}

/// The size of the buffer that an idle connection keeps.
const SCRATCH_BYTES_KEPT: usize = 1024;

/// Decodes the header blocks of one connection. The caller must pass all blocks, in their order.
#[derive(Debug)]
pub(crate) struct Decoder {
    table: Table,
    /// The largest table size that the client may choose.
    size_max: usize,
    known_headers: &'static [&'static str],
    scratch: Vec<u8>,
}

impl Decoder {
    /// Creates a decoder with a table of `size_max` bytes. `known_headers` are the names for which fields get
    /// [`Meaning::Known`].
    pub(crate) fn new(size_max: usize, known_headers: &'static [&'static str]) -> Decoder {
        Decoder { table: Table::new(size_max), size_max, known_headers, scratch: Vec::new() }
    }

    /// Decodes a block, and passes each field to `sink`.
    ///
    /// # Errors
    /// If the block is malformed. The connection must end then.
    pub(crate) fn decode(
        &mut self,
        mut block: &[u8],
        sink: &mut impl FnMut(Field<'_>),
    ) -> Result<(), Malformed> {
        let input = &mut block;
        let mut begun = false;
        while let Some(first) = input.first() {
            match *first {
                0x80.. => {
                    let index = integer::read(input, 7).ok_or(Malformed)?;
                    sink(self.indexed(index)?);
                }
                0x40..0x80 => {
                    let Field { meaning, valid, name, value } = self.literal(input, 6)?;
                    let entry = Entry {
                        meaning,
                        valid,
                        name: name.into_bytes(),
                        value: Bytes::copy_from_slice(value),
                    };
                    sink(Field { meaning, valid, name: Name::Shared(&entry.name), value });
                    self.table.insert(entry);
                }
                0x20..0x40 => {
                    let size = integer::read(input, 5).ok_or(Malformed)?;
                    // RFC 7541 §4.2: the size may change only at the beginning of a block, and must not exceed the
                    // limit.
                    if begun || size > self.size_max {
                        return Err(Malformed);
                    }
                    self.table.resize(size);
                    continue;
                }
                _ => sink(self.literal(input, 4)?),
            }
            begun = true;
        }
        self.scratch.clear();
        self.scratch.shrink_to(SCRATCH_BYTES_KEPT);
        Ok(())
    }

    #[inline]
    fn indexed(&self, index: usize) -> Result<Field<'_>, Malformed> {
        let position = index.checked_sub(1).ok_or(Malformed)?;
        if let Some((name, value)) = STATIC.get(position) {
            let meaning = match index {
                1 => Meaning::Authority,
                2 | 3 => Meaning::Method,
                4 | 5 => Meaning::Path,
                6 | 7 => Meaning::Scheme,
                8..=14 => Meaning::InvalidPseudo,
                _ => meaning(name.as_bytes(), self.known_headers),
            };
            let valid = meaning != Meaning::Forbidden;
            return Ok(Field { meaning, valid, name: Name::Static(name), value: value.as_bytes() });
        }
        let entry = self.table.get(position - STATIC.len()).ok_or(Malformed)?;
        Ok(Field {
            meaning: entry.meaning,
            valid: entry.valid,
            name: Name::Shared(&entry.name),
            value: &entry.value,
        })
    }

    /// Reads a literal field. The first byte contains the index of its name in its last `bits` bits, or 0 if the name
    /// is a literal, too.
    fn literal(&mut self, input: &mut &[u8], bits: u32) -> Result<Field<'_>, Malformed> {
        let index = integer::read(input, bits).ok_or(Malformed)?;
        let new_name = if index == 0 {
            self.read_text(input)?;
            Some(Bytes::copy_from_slice(&self.scratch))
        } else {
            None
        };
        self.read_text(input)?;
        let (what, name) = match new_name {
            Some(name) => (meaning(&name, self.known_headers), Name::Owned(name)),
            None => self.indexed(index).map(|field| (field.meaning, field.name))?,
        };
        let valid = what != Meaning::Forbidden && is_value(&self.scratch);
        Ok(Field { meaning: what, valid, name, value: &self.scratch })
    }

    /// Reads a name or a value into `scratch`.
    fn read_text(&mut self, input: &mut &[u8]) -> Result<(), Malformed> {
        let is_huffman = input.first().ok_or(Malformed)? & 0x80 != 0;
        let length = integer::read(input, 7).ok_or(Malformed)?;
        let text = input.split_off(..length).ok_or(Malformed)?;
        self.scratch.clear();
        if is_huffman {
            return huffman::decode(text, &mut self.scratch)
                .map_err(|huffman::Malformed| Malformed);
        }
        self.scratch.extend_from_slice(text);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        let digits: Vec<u8> = hex.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect();
        let byte =
            |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
        digits.chunks(2).map(byte).collect()
    }

    fn fields(decoder: &mut Decoder, block: &[u8]) -> Result<Vec<String>, Malformed> {
        let mut found = Vec::new();
        decoder.decode(block, &mut |field: Field<'_>| {
            let text = |text: &[u8]| String::from_utf8_lossy(text).into_owned();
            found.push(format!("{}={}", text(&field.name), text(field.value)));
        })?;
        Ok(found)
    }

    const REQUESTS: [&[&str]; 3] = [
        &[":method=GET", ":scheme=http", ":path=/", ":authority=www.example.com"],
        &[
            ":method=GET",
            ":scheme=http",
            ":path=/",
            ":authority=www.example.com",
            "cache-control=no-cache",
        ],
        &[
            ":method=GET",
            ":scheme=https",
            ":path=/index.html",
            ":authority=www.example.com",
            "custom-key=custom-value",
        ],
    ];

    /// RFC 7541 appendix C.2: one field in each representation.
    #[test]
    fn appendix_c2_single_fields() {
        for (block, expected, size) in [
            (
                "400a 6375 7374 6f6d 2d6b 6579 0d63 7573 746f 6d2d 6865 6164 6572",
                "custom-key=custom-header",
                55,
            ),
            ("040c 2f73 616d 706c 652f 7061 7468", ":path=/sample/path", 0),
            ("1008 7061 7373 776f 7264 0673 6563 7265 74", "password=secret", 0),
            ("82", ":method=GET", 0),
        ] {
            let mut decoder = Decoder::new(4096, &[]);
            assert_eq!(fields(&mut decoder, &bytes(block)), Ok(vec![expected.to_owned()]));
            assert_eq!(decoder.table.size(), size);
        }
    }

    /// RFC 7541 appendix C.3 and C.4: requests of one connection, as plain text and with Huffman codes.
    #[test]
    fn appendix_c3_c4_requests() {
        let plain = [
            "8286 8441 0f77 7777 2e65 7861 6d70 6c65 2e63 6f6d",
            "8286 84be 5808 6e6f 2d63 6163 6865",
            "8287 85bf 400a 6375 7374 6f6d 2d6b 6579 0c63 7573 746f 6d2d 7661 6c75 65",
        ];
        let huffman = [
            "8286 8441 8cf1 e3c2 e5f2 3a6b a0ab 90f4 ff",
            "8286 84be 5886 a8eb 1064 9cbf",
            "8287 85bf 4088 25a8 49e9 5ba9 7d7f 8925 a849 e95b b8e8 b4bf",
        ];
        for blocks in [plain, huffman] {
            let mut decoder = Decoder::new(4096, &[]);
            for ((block, expected), size) in blocks.iter().zip(REQUESTS).zip([57, 110, 164]) {
                assert_eq!(fields(&mut decoder, &bytes(block)).unwrap(), expected);
                assert_eq!(decoder.table.size(), size);
            }
        }
    }

    /// RFC 7541 appendix C.5 and C.6: responses with a small table that evicts entries.
    #[test]
    fn appendix_c5_c6_responses() {
        let plain = [
            "4803 3330 3258 0770 7269 7661 7465 611d 4d6f 6e2c 2032 3120 4f63 7420 3230 3133
             2032 303a 3133 3a32 3120 474d 546e 1768 7474 7073 3a2f 2f77 7777 2e65 7861 6d70
             6c65 2e63 6f6d",
            "4803 3330 37c1 c0bf",
            "88c1 611d 4d6f 6e2c 2032 3120 4f63 7420 3230 3133 2032 303a 3133 3a32 3220 474d
             54c0 5a04 677a 6970 7738 666f 6f3d 4153 444a 4b48 514b 425a 584f 5157 454f 5049
             5541 5851 5745 4f49 553b 206d 6178 2d61 6765 3d33 3630 303b 2076 6572 7369 6f6e
             3d31",
        ];
        let huffman = [
            "4882 6402 5885 aec3 771a 4b61 96d0 7abe 9410 54d4 44a8 2005 9504 0b81 66e0 82a6
             2d1b ff6e 919d 29ad 1718 63c7 8f0b 97c8 e9ae 82ae 43d3",
            "4883 640e ffc1 c0bf",
            "88c1 6196 d07a be94 1054 d444 a820 0595 040b 8166 e084 a62d 1bff c05a 839b d9ab
             77ad 94e7 821d d7f2 e6c7 b335 dfdf cd5b 3960 d5af 2708 7f36 72c1 ab27 0fb5 291f
             9587 3160 65c0 03ed 4ee5 b106 3d50 07",
        ];
        let expected: [&[&str]; 3] = [
            &[
                ":status=302",
                "cache-control=private",
                "date=Mon, 21 Oct 2013 20:13:21 GMT",
                "location=https://www.example.com",
            ],
            &[
                ":status=307",
                "cache-control=private",
                "date=Mon, 21 Oct 2013 20:13:21 GMT",
                "location=https://www.example.com",
            ],
            &[
                ":status=200",
                "cache-control=private",
                "date=Mon, 21 Oct 2013 20:13:22 GMT",
                "location=https://www.example.com",
                "content-encoding=gzip",
                "set-cookie=foo=ASDJKHQKBZXOQWEOPIUAXQWEOIU; max-age=3600; version=1",
            ],
        ];
        for blocks in [plain, huffman] {
            let mut decoder = Decoder::new(256, &[]);
            for ((block, expected), size) in blocks.iter().zip(expected).zip([222, 222, 215]) {
                assert_eq!(fields(&mut decoder, &bytes(block)).unwrap(), expected);
                assert_eq!(decoder.table.size(), size);
            }
        }
    }

    #[test]
    fn invalid_blocks_are_malformed() {
        for (block, why) in [
            ("80", "index 0"),
            ("be", "an index beyond the table"),
            ("ff ffff ffff ff", "an index without an end"),
            ("4001", "an incomplete name"),
            ("4001 61", "no value"),
            ("4001 6181 fe", "invalid Huffman padding"),
            ("82 20", "a new table size after a field"),
            ("3f e2 1f", "a table size above 4096"),
        ] {
            let mut decoder = Decoder::new(4096, &[]);
            assert_eq!(fields(&mut decoder, &bytes(block)), Err(Malformed), "{why}");
        }
    }

    #[test]
    fn entry_larger_than_the_table_empties_it() {
        let mut decoder = Decoder::new(64, &[]);
        fields(&mut decoder, &bytes("4001 6101 62")).unwrap();
        assert_eq!(decoder.table.size(), 34);
        let large = [&[0x40, 1, b'a', 40][..], &[b'b'; 40]].concat();
        fields(&mut decoder, &large).unwrap();
        assert_eq!(decoder.table.size(), 0);
        assert_eq!(fields(&mut decoder, &bytes("be")), Err(Malformed));
    }
}
