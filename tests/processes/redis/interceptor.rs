//! A gRPC proxy in front of one server. It hands selected calls to the test, which decides whether,
//! when and how often the server executes them, and whether the caller gets the response. Unlike a
//! TCP proxy, it can deliver a call after its caller has given up.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use prost::Message;
use raftlock_harness::cluster::soon;
use raftlock_proto::reason;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// The capacity of a [`Trap`]. A gateway makes far fewer attempts than this for one command.
const CAUGHT_MAX: usize = 1024;

/// h2 charges up to 256 bytes for each small unread DATA frame, and closes the connection if the
/// total exceeds half of the window. The default window allows only about 130 unread calls, which
/// is fewer than a gateway sends in one burst.
const CONNECTION_WINDOW_BYTES: u32 = 2 * 256 * CAUGHT_MAX as u32;

/// The method to catch, and where its calls go.
type Rule = Arc<Mutex<Option<(&'static str, mpsc::Sender<CaughtCall>)>>>;

/// The proxy. It runs until the test's runtime shuts down.
pub struct Interceptor {
    pub address: String,
    rule: Rule,
    connections: Arc<AtomicUsize>,
}

/// Receives all calls of one method. Dropping it fails the calls that were not taken, and lets
/// later calls through.
pub struct Trap(mpsc::Receiver<CaughtCall>);

/// A call that the server has not seen yet.
pub struct CaughtCall {
    server: String,
    head: http::request::Parts,
    body: Vec<u8>,
    /// `None` once the call has a response or has failed.
    caller: Option<SendResponse<Bytes>>,
}

/// A complete response of the server.
pub struct Executed {
    head: http::response::Parts,
    body: Vec<u8>,
    trailers: Option<HeaderMap>,
}

impl Interceptor {
    pub async fn start(server: &str) -> Interceptor {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let (rule, connections) = (Rule::default(), Arc::new(AtomicUsize::new(0)));
        let (server, shared, counted) = (server.to_owned(), rule.clone(), connections.clone());
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                counted.fetch_add(1, Ordering::SeqCst);
                tokio::spawn(serve(socket, server.clone(), shared.clone()));
            }
        });
        Interceptor { address, rule, connections }
    }

    /// How many connections were opened so far.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    /// Catches the calls of a method such as `Lock`, or of several such as `Lock Batch`.
    pub fn trap(&self, method: &'static str) -> Trap {
        let (sender, caught) = mpsc::channel(CAUGHT_MAX);
        *self.rule.lock().expect("not poisoned") = Some((method, sender));
        Trap(caught)
    }
}

impl Trap {
    pub async fn next(&mut self) -> CaughtCall {
        soon("the gateway makes the call", self.0.recv()).await.expect("the trap was not replaced")
    }

    /// Lets later calls through, and returns the caught calls that were not taken.
    pub fn close(mut self) -> Vec<CaughtCall> {
        self.0.close();
        std::iter::from_fn(|| self.0.try_recv().ok()).collect()
    }
}

impl CaughtCall {
    /// The request as it was sent.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Sends a copy of the call to the server.
    pub async fn execute(&self) -> Executed {
        soon("the server responds", self.forward()).await.expect("the server is up")
    }

    pub fn mentions(&self, text: &str) -> bool {
        self.body.windows(text.len()).any(|bytes| bytes == text.as_bytes())
    }

    /// Resets the caller's stream, which leaves the outcome unknown to the caller. Has no effect
    /// after a response.
    pub fn fail(&mut self) {
        if let Some(mut caller) = self.caller.take() {
            caller.send_reset(h2::Reason::INTERNAL_ERROR);
        }
    }

    /// Responds like an overloaded leader.
    pub fn reject_as_busy(&mut self) {
        let details = ErrorDetails::with_error_info(reason::QUEUE_BUSY, "raftlock", []);
        self.reject(Status::with_error_details(Code::Unavailable, "the queue is full", details));
    }

    fn reject(&mut self, status: Status) {
        if let Some(mut caller) = self.caller.take() {
            let _ = caller.send_response(status.into_http::<()>(), true);
        }
    }

    /// Sends a response to the caller. Has no effect if the caller has given up.
    pub fn respond(&mut self, Executed { head, body, trailers }: Executed) {
        let Some(mut caller) = self.caller.take() else { return };
        let sent = caller.send_response(Response::from_parts(head, ()), trailers.is_none());
        if let (Ok(mut stream), Some(trailers)) = (sent, trailers) {
            let _ =
                stream.send_data(body.into(), false).and_then(|()| stream.send_trailers(trailers));
        }
    }

    pub async fn forward(&self) -> Result<Executed, Box<dyn std::error::Error + Send + Sync>> {
        let socket = TcpStream::connect(&self.server).await?;
        socket.set_nodelay(true)?;
        let (client, connection) = h2::client::handshake(socket).await?;
        tokio::spawn(connection);
        let mut head = self.head.clone();
        // The server must execute even a call whose caller had little time left.
        head.headers.remove("grpc-timeout");
        let (response, mut stream) =
            client.ready().await?.send_request(Request::from_parts(head, ()), false)?;
        stream.send_data(self.body.clone().into(), true)?;
        let (head, mut stream) = response.await?.into_parts();
        Ok(Executed {
            head,
            body: read_body(&mut stream).await?,
            trailers: stream.trailers().await?,
        })
    }

    fn is(&self, methods: &str) -> bool {
        methods.split(' ').any(|method| self.head.uri.path().rsplit('/').next() == Some(method))
    }
}

impl Executed {
    /// Changes the response's message, if it has one.
    pub fn edit<M: Message + Default>(mut self, change: impl FnOnce(&mut M)) -> Executed {
        // A gRPC message follows a compression flag and four bytes of length.
        let Some(bytes) = self.body.get(5..) else { return self };
        let mut message = M::decode(bytes).expect("the method's response type");
        change(&mut message);
        self.body =
            [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()]
                .concat();
        self
    }
}

async fn serve(socket: TcpStream, server: String, rule: Rule) {
    let _ = socket.set_nodelay(true);
    let handshake = h2::server::Builder::new()
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .handshake(socket);
    let Ok(mut connection) = handshake.await else { return };
    while let Some(Ok((request, caller))) = connection.accept().await {
        let (server, rule) = (server.clone(), rule.clone());
        tokio::spawn(async move {
            let (head, mut stream) = request.into_parts();
            let Ok(body) = read_body(&mut stream).await else { return };
            let Some(mut call) =
                offer(CaughtCall { server, head, body, caller: Some(caller) }, &rule)
            else {
                return;
            };
            match call.forward().await {
                Ok(response) => call.respond(response),
                Err(_) => call.fail(),
            }
        });
    }
}

/// Returns the call unless a trap has taken it.
fn offer(call: CaughtCall, rule: &Rule) -> Option<CaughtCall> {
    match &*rule.lock().expect("not poisoned") {
        Some((method, trap)) if call.is(method) => {
            trap.try_send(call).err().map(|error| error.into_inner())
        }
        _ => Some(call),
    }
}

async fn read_body(stream: &mut h2::RecvStream) -> Result<Vec<u8>, h2::Error> {
    let mut body = Vec::new();
    while let Some(data) = stream.data().await {
        let data = data?;
        stream.flow_control().release_capacity(data.len())?;
        body.extend_from_slice(&data);
    }
    Ok(body)
}

/// With a single thread, the whole burst is buffered before the proxy reads any of it.
#[tokio::test]
async fn a_burst_of_small_calls_does_not_close_the_connection() {
    const CALLS: usize = 256;
    let interceptor = Interceptor::start("127.0.0.1:0").await;
    let mut trap = interceptor.trap("GetLock");
    let socket = TcpStream::connect(&interceptor.address).await.expect("the proxy is up");
    socket.set_nodelay(true).expect("the socket is open");
    let (client, connection) = h2::client::handshake(socket).await.expect("HTTP/2");
    let mut responses = Vec::new();
    for _ in 0..CALLS {
        let request = Request::post("http://proxy/GetLock").body(()).expect("a valid request");
        let (response, mut stream) = client.clone().send_request(request, false).expect("a stream");
        // Like tonic, end the stream in a separate frame.
        stream.send_data(Bytes::from_static(b"job"), false).expect("the stream is open");
        stream.send_data(Bytes::new(), true).expect("the stream is open");
        responses.push(response);
    }
    let catch_all = async {
        let mut caught = Vec::new();
        while caught.len() < CALLS {
            caught.push(trap.next().await);
        }
        caught
    };
    tokio::select! {
        caught = catch_all => assert!(caught.iter().all(|call| call.mentions("job"))),
        closed = tokio::task::unconstrained(connection) => panic!("the connection closed: {closed:?}"),
    }
}
