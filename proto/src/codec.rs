//! Protobuf for tonic, with buffers to send from that are as large as what they hold. Messages are written and read in plain
//! memory: through tonic's buffers each field would check and move them.

use std::marker::PhantomData;

use bytes::{Buf, BufMut};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The first size of a buffer that messages are sent from. An acquire or a release fits; for larger messages the buffer grows.
/// With tonic's 8 KiB, a node needs more memory for each connection whose client seldom asks. The buffers for reading keep
/// tonic's size: smaller ones would cost processor time under load.
const BUFFER_BYTES: usize = 512;

/// Encoded messages are handed on when they are so many bytes together, which is what tonic does by default.
const HANDED_ON_BYTES: usize = 32 * 1024;

/// What the generated clients and services use.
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

/// Makes room for a message once; field by field, a large one would make its buffer grow many times.
#[derive(Debug)]
pub struct WireEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for WireEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let len = message.encoded_len();
        to.reserve(len);
        // SAFETY: only bytes are written there.
        let room = unsafe { to.chunk_mut().as_uninit_slice_mut() };
        let mut left = &mut room[..len];
        message.encode_raw(&mut left);
        assert!(left.is_empty(), "a message is as long as it says");
        // SAFETY: there was room for so many bytes, and all of them were written.
        unsafe { to.advance_mut(len) };
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, HANDED_ON_BYTES)
    }
}

/// Reads a message that lies in memory whole, as tonic has it by then.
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
