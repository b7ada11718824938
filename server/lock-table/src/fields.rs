//! Encodes and decodes this crate's types directly as protobuf, one field at a time.
//!
//! A message is declared as a list of field numbers and names, from which [`messages!`] and
//! [`oneof!`] generate the encoder and decoder. Going through prost-generated structs would copy
//! each string twice: into the struct, and from there into this crate's type. That cost matters,
//! because every server decodes every batch.
//!
//! The encoding follows proto3: zero and empty values are omitted, unknown fields are skipped, and
//! the last value of a field wins. Field numbers never change meaning, and the number of a removed
//! field is never reused.

use std::num::NonZeroU64;

use prost::encoding::{self, DecodeContext, WireType};

use crate::envelope::{DecodeError, invalid};
use crate::limits::{Limits, Settings};
use crate::types::{
    CallId, ClusterTime, LeaseVersion, LockMode, Metadata, Name, NameList, Owner, RenewalNumber,
    RequestId, RevokeReason, Secret, Sequence, SessionId, Ticket, Token, Ttl, Wait,
};

/// A type that is stored in one or more fields of a message.
pub(crate) trait Field: Sized {
    /// Appends the field, even if its value is 0 or empty.
    fn write(&self, out: &mut Vec<u8>, tag: u32);

    /// Whether this value is omitted from the encoding.
    fn is_omitted(&self) -> bool {
        false
    }

    /// The value when the message has no such field; `None` if that is an error.
    fn absent() -> Option<Self> {
        None
    }

    /// Decodes the field. `before` is the value accumulated from earlier occurrences, to which a
    /// `repeated` field appends.
    fn read(value: Value<'_>, before: Option<Self>) -> Result<Self, DecodeError>;

    /// Appends the field unless proto3 omits its value.
    fn put(&self, out: &mut Vec<u8>, tag: u32) {
        if !self.is_omitted() {
            self.write(out, tag);
        }
    }
}

/// Decodes the fields of a message into variables: `read_fields!(bytes; 1 session, 2 ticket)`. A
/// value that spans several field numbers is written `5..=6 wait`.
macro_rules! read_fields {
    ($bytes:expr; $($tag:literal $(..= $last:literal)? $name:ident),*) => {
        $(let mut $name = None;)*
        let mut fields = $crate::fields::Fields($bytes);
        while let Some(value) = fields.next()? {
            match value.tag {
                $($tag $(..= $last)? => {
                    let value = value.named(stringify!($name), $tag);
                    $name = Some($crate::fields::Field::read(value, $name.take())?);
                })*
                _ => {}
            }
        }
        $(let $name = $name
            .or_else($crate::fields::Field::absent)
            .ok_or(invalid(stringify!($name)))?;)*
    };
}

/// Implements `Field` for each struct, encoding it as a message with the listed fields.
macro_rules! messages {
    ($($message:ident { $($tag:literal $(..= $last:literal)? $name:ident),* })*) => {$(
        impl $crate::fields::Field for $message {
            fn write(&self, out: &mut Vec<u8>, tag: u32) {
                $crate::fields::message(out, tag, |out| {
                    $($crate::fields::Field::put(&self.$name, out, $tag);)*
                });
            }

            fn read(
                value: $crate::fields::Value<'_>,
                _: Option<Self>
            ) -> Result<Self, DecodeError> {
                $crate::fields::read_fields!(value.bytes()?; $($tag $(..= $last)? $name),*);
                Ok($message { $($name),* })
            }
        }
    )*};
}

/// Encodes an enum as a `oneof`, with one field of the enclosing message per variant. A variant
/// listed as `Variant { … }` becomes a nested message. A variant listed as `Variant.member` has
/// only that member, which is encoded without a wrapper.
macro_rules! oneof {
    ($oneof:ident {
        $($number:literal $variant:ident { $($tag:literal $(..= $last:literal)? $name:ident),* })*
        $(; $single:literal $plain:ident . $member:tt)*
    }) => {
        impl $crate::fields::Field for $oneof {
            /// Each variant has its own number, so `tag` is not used.
            #[allow(unused_variables, reason = "a variant may have no fields")]
            fn write(&self, out: &mut Vec<u8>, _: u32) {
                match self {
                    $($oneof::$variant { $($name),* } =>
                        $crate::fields::message(out, $number, |out| {
                            $($crate::fields::Field::put($name, out, $tag);)*
                        }),)*
                    $($oneof::$plain { $member: value } =>
                        $crate::fields::Field::write(value, out, $single),)*
                }
            }

            fn read(
                value: $crate::fields::Value<'_>,
                _: Option<Self>
            ) -> Result<Self, DecodeError> {
                match value.tag {
                    $($number => {
                        $crate::fields::read_fields!(value.bytes()?; $($tag $(..= $last)? $name),*);
                        Ok($oneof::$variant { $($name),* })
                    })*
                    $($single => {
                        let value = value.named(stringify!($plain), $single);
                        Ok($oneof::$plain { $member: $crate::fields::Field::read(value, None)? })
                    })*
                    _ => Err(invalid(stringify!($oneof))),
                }
            }
        }
    };
}

pub(crate) use {messages, oneof, read_fields};

/// Appends a message, even if it is empty.
pub(crate) fn message(out: &mut Vec<u8>, tag: u32, content: impl FnOnce(&mut Vec<u8>)) {
    encoding::encode_key(tag, WireType::LengthDelimited, out);
    // Reserve one byte for the length prefix. That suffices for messages under 128 bytes, which is
    // nearly all of them.
    out.push(0);
    let start = out.len();
    content(out);

    let len = out.len() - start;
    let more = prost::length_delimiter_len(len) - 1;
    if more > 0 {
        // The length needs more than the reserved byte, so the content moves to make room.
        out.resize(out.len() + more, 0);
        out.copy_within(start..start + len, start + more);
    }
    encoding::encode_varint(len as u64, &mut &mut out[start - 1..start + more]);
}

fn write_number(out: &mut Vec<u8>, tag: u32, value: u64) {
    encoding::encode_key(tag, WireType::Varint, out);
    encoding::encode_varint(value, out);
}

fn write_bytes(out: &mut Vec<u8>, tag: u32, value: &[u8]) {
    encoding::encode_key(tag, WireType::LengthDelimited, out);
    encoding::encode_varint(value.len() as u64, out);
    out.extend_from_slice(value);
}

/// Appends a `fixed64` field.
pub(crate) fn write_fixed(out: &mut Vec<u8>, tag: u32, value: u64) {
    encoding::encode_key(tag, WireType::SixtyFourBit, out);
    out.extend_from_slice(&value.to_le_bytes());
}

/// The unread remainder of a message.
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

/// One field of a message.
pub(crate) struct Value<'a> {
    /// The field number.
    pub(crate) tag: u32,
    /// For a value that spans several field numbers, the offset of `tag` from the first of them.
    nth: u32,
    /// The field name to use in errors.
    name: &'static str,
    content: Content<'a>,
}

enum Content<'a> {
    Number(u64),
    Fixed(u64),
    Bytes(&'a [u8]),
    /// A wire type that this crate does not use.
    Other,
}

impl<'a> Fields<'a> {
    /// The next field.
    pub(crate) fn next(&mut self) -> Result<Option<Value<'a>>, DecodeError> {
        if self.0.is_empty() {
            return Ok(None);
        }

        let (tag, kind) = encoding::decode_key(&mut self.0)?;
        let content = match kind {
            WireType::Varint => Content::Number(encoding::decode_varint(&mut self.0)?),
            WireType::LengthDelimited => {
                let len = encoding::decode_varint(&mut self.0)?;
                let content =
                    usize::try_from(len).ok().and_then(|len| self.0.split_at_checked(len));
                let (content, rest) = content.ok_or(invalid("a length"))?;
                self.0 = rest;
                Content::Bytes(content)
            }
            WireType::SixtyFourBit => {
                let (number, rest) = self.0.split_first_chunk().ok_or(invalid("a number"))?;
                self.0 = rest;
                Content::Fixed(u64::from_le_bytes(*number))
            }
            other => {
                encoding::skip_field(other, tag, &mut self.0, DecodeContext::default())?;
                Content::Other
            }
        };
        Ok(Some(Value { tag, nth: 0, name: "a field", content }))
    }
}

impl<'a> Value<'a> {
    /// Sets the name to use in errors. `first` is the lowest field number of the value
    /// being decoded.
    pub(crate) fn named(self, name: &'static str, first: u32) -> Self {
        Value { nth: self.tag - first, name, ..self }
    }

    pub(crate) fn number(&self) -> Result<u64, DecodeError> {
        if let Content::Number(number) = self.content { Ok(number) } else { Err(self.invalid()) }
    }

    /// Returns the value of a `fixed64` field.
    pub(crate) fn fixed(&self) -> Result<u64, DecodeError> {
        if let Content::Fixed(number) = self.content { Ok(number) } else { Err(self.invalid()) }
    }

    pub(crate) fn bytes(&self) -> Result<&'a [u8], DecodeError> {
        if let Content::Bytes(bytes) = self.content { Ok(bytes) } else { Err(self.invalid()) }
    }

    pub(crate) fn invalid(&self) -> DecodeError {
        invalid(self.name)
    }

    fn text(&self) -> Result<&'a str, DecodeError> {
        std::str::from_utf8(self.bytes()?).map_err(|_| self.invalid())
    }
}

// ------------------------------------------------------------------------------------------- types

/// Implements `Field` for types that convert to and from `u64`. Small numbers are shortest as a
/// varint (`write_number`, `number`), while hashes and random numbers are usually shorter as a
/// `fixed64` (`write_fixed`, `fixed`).
macro_rules! numbers {
    ($write:ident, $read:ident; $($number:ty: $get:expr, $new:expr;)*) => {$(
        impl $crate::fields::Field for $number {
            fn write(&self, out: &mut Vec<u8>, tag: u32) {
                $crate::fields::$write(out, tag, $get(*self));
            }

            fn is_omitted(&self) -> bool {
                $get(*self) == 0
            }

            fn absent() -> Option<Self> {
                $new(0_u64)
            }

            fn read(
                value: $crate::fields::Value<'_>,
                _: Option<Self>
            ) -> Result<Self, DecodeError> {
                $new(value.$read()?).ok_or(value.invalid())
            }
        }
    )*};
}

pub(crate) use numbers;

numbers! { write_number, number;
    u64: u64::from, Some;
    u32: u64::from, |number| u32::try_from(number).ok();
    bool: u64::from, |number| Some(number != 0);
    SessionId: SessionId::get, |number| Some(SessionId::new(number));
    Ticket: Ticket::get, |number| Some(Ticket::new(number));
    Token: Token::get, |number| Some(Token::new(number));
    RenewalNumber: RenewalNumber::get, |number| Some(RenewalNumber::new(number));
    ClusterTime: ClusterTime::get, |number| Some(ClusterTime::new(number));
    Ttl: Ttl::get, |number| Some(Ttl::new(number));
    LeaseVersion: LeaseVersion::get, |number| Some(LeaseVersion::new(number));
    Sequence: Sequence::get, |number| Some(Sequence::new(number));
    NonZeroU64: NonZeroU64::get, NonZeroU64::new;
}

numbers! { write_fixed, fixed;
    CallId: CallId::get, |number| Some(CallId::new(number));
    crate::finished_ids::IdHash: |hash: Self| hash.0, |number| Some(Self(number));
    crate::session::ArgumentsHash: Self::get, Self::from_number;
}

/// Implements `Field` for the string types, which are validated when decoded and are never empty.
macro_rules! texts {
    ($($text:ident)*) => {$(
        impl Field for $text {
            fn write(&self, out: &mut Vec<u8>, tag: u32) {
                write_bytes(out, tag, self.as_bytes());
            }

            fn read(value: Value<'_>, _: Option<Self>) -> Result<Self, DecodeError> {
                $text::new(value.text()?).map_err(|_| value.invalid())
            }
        }
    )*};
}

texts!(Name Owner RequestId RevokeReason);

impl Field for Secret {
    fn write(&self, out: &mut Vec<u8>, tag: u32) {
        write_bytes(out, tag, self.as_bytes());
    }

    fn read(value: Value<'_>, _: Option<Self>) -> Result<Self, DecodeError> {
        Ok(Secret::new(value.bytes()?.try_into().map_err(|_| value.invalid())?))
    }
}

impl<T: Field> Field for Option<T> {
    fn write(&self, out: &mut Vec<u8>, tag: u32) {
        if let Some(value) = self {
            value.write(out, tag);
        }
    }

    fn absent() -> Option<Self> {
        Some(None)
    }

    fn read(value: Value<'_>, _: Option<Self>) -> Result<Self, DecodeError> {
        T::read(value, None).map(Some)
    }
}

impl<T: Field> Field for Box<T> {
    fn write(&self, out: &mut Vec<u8>, tag: u32) {
        T::write(self, out, tag);
    }

    fn read(value: Value<'_>, _: Option<Self>) -> Result<Self, DecodeError> {
        T::read(value, None).map(Box::new)
    }
}

/// A repeated field.
impl Field for NameList {
    fn write(&self, out: &mut Vec<u8>, tag: u32) {
        self.iter().for_each(|name| name.write(out, tag));
    }

    fn absent() -> Option<Self> {
        Some(NameList::new())
    }

    fn read(value: Value<'_>, before: Option<Self>) -> Result<Self, DecodeError> {
        let mut names = before.unwrap_or_default();
        names.push(Name::read(value, None)?);
        Ok(names)
    }
}

/// A protobuf map.
impl Field for Metadata {
    fn write(&self, out: &mut Vec<u8>, tag: u32) {
        for (key, value) in self.iter() {
            message(out, tag, |out| {
                if !key.is_empty() {
                    write_bytes(out, 1, key.as_bytes());
                }
                if !value.is_empty() {
                    write_bytes(out, 2, value.as_bytes());
                }
            });
        }
    }

    fn absent() -> Option<Self> {
        Some(Metadata::default())
    }

    fn read(value: Value<'_>, before: Option<Self>) -> Result<Self, DecodeError> {
        let mut entry = ["", ""];
        let mut fields = Fields(value.bytes()?);
        while let Some(part) = fields.next()? {
            if let Some(text) = entry.get_mut(part.tag as usize - 1) {
                *text = part.named(value.name, 1).text()?;
            }
        }

        let mut metadata = before.unwrap_or_default();
        metadata.insert(entry[0], entry[1]);
        Ok(metadata)
    }
}

/// A message with the fields 1 `shared`, 2 `permits` and 3 `capacity`. The exclusive mode
/// is omitted.
impl Field for LockMode {
    fn write(&self, out: &mut Vec<u8>, tag: u32) {
        message(out, tag, |out| match self {
            LockMode::Exclusive => {}
            LockMode::Shared => true.put(out, 1),
            LockMode::Permits { permits, capacity } => {
                permits.write(out, 2);
                capacity.put(out, 3);
            }
        });
    }

    fn is_omitted(&self) -> bool {
        *self == LockMode::Exclusive
    }

    fn absent() -> Option<Self> {
        Some(LockMode::Exclusive)
    }

    fn read(value: Value<'_>, _: Option<Self>) -> Result<Self, DecodeError> {
        read_fields!(value.bytes()?; 1 shared, 2 permits, 3 capacity);
        match (shared, permits, capacity) {
            (true, None, 0) => Ok(LockMode::Shared),
            (false, Some(permits), capacity) => Ok(LockMode::Permits { permits, capacity }),
            _ => Err(value.invalid()),
        }
    }
}

/// Spans two fields: the timeout in milliseconds, and a flag for waiting indefinitely.
impl Field for Wait {
    fn write(&self, out: &mut Vec<u8>, tag: u32) {
        match self {
            Wait::None => {}
            Wait::Ms(ms) => ms.write(out, tag),
            Wait::Forever => true.write(out, tag + 1),
        }
    }

    fn absent() -> Option<Self> {
        Some(Wait::None)
    }

    fn read(value: Value<'_>, _: Option<Self>) -> Result<Self, DecodeError> {
        match (value.nth, value.number()?) {
            (0, ms) => Ok(Wait::Ms(ms)),
            (_, 0) => Err(value.invalid()),
            _ => Ok(Wait::Forever),
        }
    }
}

/// Field 1 is `voters`. The limits follow from field 2, in the order of [`Limits::by_name`].
impl Field for Settings {
    fn write(&self, out: &mut Vec<u8>, tag: u32) {
        message(out, tag, |out| {
            self.voters.put(out, 1);
            for (tag, (_, limit)) in (2..).zip(self.limits.clone().by_name()) {
                limit.put(out, tag);
            }
        });
    }

    fn read(value: Value<'_>, _: Option<Self>) -> Result<Self, DecodeError> {
        let mut voters = 0;
        let mut limits = Limits::default();
        let mut fields = Fields(value.bytes()?);
        while let Some(value) = fields.next()? {
            match value.tag {
                1 => voters = u32::read(value.named("voters", 1), None)?,
                tag => {
                    let index = tag as usize - 2;
                    if let Some((name, limit)) = limits.by_name().into_iter().nth(index) {
                        *limit = value.named(name, 2).number()?;
                    }
                }
            }
        }
        Ok(Settings { limits, voters })
    }
}

/// The record counts in a snapshot header, as four consecutive fields.
impl Field for [u64; 4] {
    fn write(&self, out: &mut Vec<u8>, tag: u32) {
        (tag..).zip(self).for_each(|(tag, count)| count.put(out, tag));
    }

    fn absent() -> Option<Self> {
        Some([0; 4])
    }

    fn read(value: Value<'_>, before: Option<Self>) -> Result<Self, DecodeError> {
        let mut counts = before.unwrap_or_default();
        counts[value.nth as usize] = value.number()?;
        Ok(counts)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    #[derive(Clone, PartialEq, Message)]
    struct Inner {
        #[prost(string, repeated, tag = 3)]
        names: Vec<String>,
        #[prost(btree_map = "string, string", tag = 7)]
        entries: BTreeMap<String, String>,
    }

    #[derive(Clone, PartialEq, Message)]
    struct Outer {
        #[prost(uint64, tag = 1)]
        plain: u64,
        #[prost(uint64, optional, tag = 2)]
        present: Option<u64>,
        #[prost(fixed64, tag = 3)]
        hash: u64,
        #[prost(message, optional, tag = 20)]
        inner: Option<Inner>,
    }

    fn inner() -> impl Strategy<Value = Inner> {
        let names = proptest::collection::vec("[a-z]{1,90}", 0..4);
        let entries = proptest::collection::btree_map("[a-z]{0,3}", "[a-z]{0,90}", 0..300);
        (names, entries).prop_map(|(names, entries)| Inner { names, entries })
    }

    proptest! {
        /// The generated messages have length prefixes of one, two and three bytes.
        #[test]
        fn fields_are_written_as_prost_writes_them_and_read_back(
            plain: u64, number: Option<u64>, hash: u64, inner in proptest::option::of(inner()),
        ) {
            let mut out = Vec::new();
            plain.put(&mut out, 1);
            number.put(&mut out, 2);
            CallId::new(hash).put(&mut out, 3);
            if let Some(inner) = &inner {
                message(&mut out, 20, |out| {
                    inner.names.iter().for_each(|name| write_bytes(out, 3, name.as_bytes()));
                    Metadata::new(inner.entries.clone()).put(out, 7);
                });
            }
            let expected = Outer { plain, present: number, hash, inner };
            prop_assert_eq!(&out, &expected.encode_to_vec());

            let mut read = Outer::default();
            let mut fields = Fields(&out);
            while let Some(value) = fields.next().expect("good bytes") {
                match value.tag {
                    1 => read.plain = value.number().expect("a number"),
                    2 => read.present = Some(value.number().expect("a number")),
                    3 => read.hash = value.fixed().expect("a fixed number"),
                    _ => read.inner = Some(Inner::decode(value.bytes().expect("bytes")).expect("good")),
                }
            }
            prop_assert_eq!(read, expected);
        }

        #[test]
        fn parsing_arbitrary_bytes_terminates(bytes: Vec<u8>) {
            let mut fields = Fields(&bytes);
            let mut left = bytes.len();
            while let Ok(Some(_)) = fields.next() {
                prop_assert!(fields.0.len() < left);
                left = fields.0.len();
            }
        }
    }
}
