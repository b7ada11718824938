//! A protobuf codec for tonic whose send buffers start small and grow on demand. Messages are
//! encoded and decoded in contiguous memory, because going through tonic's buffer types would add a
//! bounds check and a cursor update for every field.

use std::marker::PhantomData;

use bytes::{Buf, BufMut};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The initial size of a send buffer, which fits an acquire or a release. tonic's default of 8 KiB
/// would waste server memory on mostly idle connections. Receive buffers keep the default size,
/// because smaller ones would cost CPU time under load.
const BUFFER_BYTES: usize = 512;

/// Encoded messages are passed to the transport once this many bytes are buffered. This is
/// tonic's default.
const YIELD_THRESHOLD_BYTES: usize = 32 * 1024;

/// The codec used by the generated clients and services.
#[derive(Debug)]
pub struct WireCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for WireCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for WireCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = WireEncoder<T>;
    type Decoder = WireDecoder<U>;

    fn encoder(&mut self) -> WireEncoder<T> {
        WireEncoder(PhantomData)
    }

    fn decoder(&mut self) -> WireDecoder<U> {
        WireDecoder(PhantomData)
    }
}

/// An encoder that reserves space for the whole message up front, so that a large message grows the
/// buffer only once.
#[derive(Debug)]
pub struct WireEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for WireEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let len = message.encoded_len();
        to.reserve(len);

        // SAFETY: the slice is never read, and only initialized bytes are written to it.
        let room = unsafe { to.chunk_mut().as_uninit_slice_mut() };
        let mut left = &mut room[..len];
        message.encode_raw(&mut left);
        assert!(left.is_empty(), "the encoded size must match `encoded_len`");

        // SAFETY: `len` bytes were reserved, and the assertion above shows that all of them
        // were written.
        unsafe { to.advance_mut(len) };
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
    }
}

/// A decoder that relies on tonic having already buffered the whole message.
#[derive(Debug)]
pub struct WireDecoder<U>(PhantomData<U>);

impl<U: Message + Default> Decoder for WireDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let message = U::decode(from.copy_to_bytes(from.remaining()));
        message.map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}
