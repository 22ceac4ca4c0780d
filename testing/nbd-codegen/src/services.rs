//! Generates the client and the server of each gRPC service.
//!
//! The code looks like that of tonic's generator to its users, but it is not generic. Each method
//! only calls `nbd-rpc/src/client.rs` or `server.rs`, and is compiled once, in `nbd-rpc`.
//!
//! A service implements its trait with plain `async fn`. The lifetime bounds of `async_trait` would
//! keep rustc from caching its proofs of `Send`, which then take much of a service's build time.

use prost_build::{Comments, Method, Service, ServiceGenerator};

/// The calls that a service has gained since it was released. Their methods have a default, so that
/// earlier implementations of the trait still compile.
const LATER_CALLS: [&str; 17] = [
    "GiveUp",
    "ReserveRecovery",
    "CreateFilledVolume",
    "BeginFill",
    "EndFill",
    "FenceWriter",
    "ListWriters",
    "SetAccess",
    "SetRecord",
    "ReportControl",
    "OrderRestart",
    "AnswerRestart",
    "GetProject",
    "ListProjects",
    "SetQuota",
    "CreateSnapshotGroup",
    "StepCut",
];

#[derive(Debug, Clone, Copy)]
pub(crate) enum Generator {
    /// For `nbd-rpc` itself.
    ClientsAndServers,
    /// For a crate that depends on `nbd-rpc`.
    Servers,
}

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, code: &mut String) {
        match self {
            Self::ClientsAndServers => code.extend([client(&service), server(&service, "crate")]),
            Self::Servers => code.push_str(&server(&service, "nbd_rpc")),
        }
    }
}

fn client(service: &Service) -> String {
    let (name, module, doc) = (&service.name, snake_case(&service.name), doc(&service.comments));
    let methods: String = service.methods.iter().map(|call| client_method(service, call)).collect();
    format!(
        "pub mod {module}_client {{
            use tonic::transport::Channel;
            use tonic::{{Request, Response, Status}};
            use crate::BoxFuture;
            use crate::client::Client;

            {doc}
            #[derive(Debug, Clone)]
            pub struct {name}Client<T = Channel>(Client<T>);

            impl {name}Client {{
                pub fn new(channel: Channel) -> Self {{
                    Self(Client::new(channel))
                }}
                {SIZE_LIMITS}
                {methods}
            }}
        }}
        "
    )
}

/// The public method is generic for convenience. It calls a concrete method, which boxes the
/// future. Otherwise each caller would compile the future again.
fn client_method(service: &Service, call: &Method) -> String {
    let (name, doc, kind, path) =
        (&call.name, doc(&call.comments), kind(call), path(service, call));
    let (input, output) = (&call.input_type, &call.output_type);
    let (argument, convert, request) = if call.client_streaming {
        (
            format!("tonic::IntoStreamingRequest<Message = super::{input}>"),
            "into_streaming_request().map(|messages| Box::pin(messages) as _)",
            format!("crate::BoxStream<super::{input}>"),
        )
    } else {
        (format!("tonic::IntoRequest<super::{input}>"), "into_request()", format!("super::{input}"))
    };
    let reply = if call.server_streaming {
        format!("tonic::Streaming<super::{output}>")
    } else {
        format!("super::{output}")
    };
    let future = format!("BoxFuture<'_, Result<Response<{reply}>, Status>>");
    format!(
        "{doc}
        pub fn {name}(&mut self, request: impl {argument}) -> {future} {{
            self.call_{name}(request.{convert})
        }}

        fn call_{name}(&mut self, request: Request<{request}>) -> {future} {{
            self.0.{kind}({path:?}, request)
        }}
        "
    )
}

fn server(service: &Service, rpc_crate: &str) -> String {
    let (name, module, doc) = (&service.name, snake_case(&service.name), doc(&service.comments));
    let full_name = format!("{}.{}", service.package, service.proto_name);
    let (methods, boxed, boxing): (String, String, String) =
        service.methods.iter().map(|call| trait_methods(name, call)).collect();
    let routes: String = service.methods.iter().map(|call| route(service, call)).collect();
    format!(
        "pub mod {module}_server {{
            use std::convert::Infallible;
            use std::sync::Arc;
            use std::task::{{Context, Poll}};
            use tonic::{{Request, Response, Status}};
            use {rpc_crate}::server::{{HttpReply, HttpRequest, Reply, Server, unimplemented}};

            {doc}
            pub trait {name}: Send + Sync + 'static {{
                {methods}
            }}

            /// The same methods for a trait object.
            trait Boxed: Send + Sync + 'static {{
                {boxed}
            }}

            impl<S: {name}> Boxed for S {{
                {boxing}
            }}

            #[derive(Debug, Clone)]
            pub struct {name}Server(Server<dyn Boxed>);

            impl {name}Server {{
                pub fn new(service: impl {name}) -> Self {{
                    Self(Server::new(Arc::new(service)))
                }}
                {SIZE_LIMITS}
            }}

            impl tonic::server::NamedService for {name}Server {{
                const NAME: &'static str = {full_name:?};
            }}

            impl tonic::codegen::Service<HttpRequest> for {name}Server {{
                type Response = tonic::codegen::http::Response<tonic::body::Body>;
                type Error = Infallible;
                type Future = HttpReply;

                fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {{
                    Poll::Ready(Ok(()))
                }}

                fn call(&mut self, request: HttpRequest) -> HttpReply {{
                    match request.uri().path() {{
                        {routes}
                        _ => unimplemented(),
                    }}
                }}
            }}
        }}
        "
    )
}

/// The method of the public trait, that of the trait object, and the latter's implementation.
fn trait_methods(service: &str, call: &Method) -> (String, String, String) {
    let (name, doc) = (&call.name, doc(&call.comments));
    let mut request = format!("super::{}", call.input_type);
    if call.client_streaming {
        request = format!("tonic::Streaming<{request}>");
    }
    let mut reply = format!("super::{}", call.output_type);
    if call.server_streaming {
        reply = format!("crate::Replies<{reply}>");
    }
    let head = format!("fn {name}(&self, request: Request<{request}>)");
    let future = format!("impl Future<Output = Result<Response<{reply}>, Status>> + Send");
    let body = match LATER_CALLS.contains(&call.proto_name.as_str()) {
        true => "{ drop(request); async { Err(Status::unimplemented(\"\")) } }",
        false => ";",
    };
    (
        format!("{doc}{head} -> {future}{body}\n"),
        format!("{head} -> Reply<'_, {reply}>;\n"),
        format!("{head} -> Reply<'_, {reply}> {{ Box::pin({service}::{name}(self, request)) }}\n"),
    )
}

fn route(service: &Service, call: &Method) -> String {
    let (name, kind, path) = (&call.name, kind(call), path(service, call));
    format!("{path:?} => self.0.{kind}(request, |service, request| service.{name}(request)),\n")
}

/// The methods that clients and servers have in common.
const SIZE_LIMITS: &str = "
    /// Limits the size of a received message. The default is 4 MiB.
    #[must_use]
    pub fn max_decoding_message_size(self, limit: usize) -> Self {
        Self(self.0.max_decoding_message_size(limit))
    }

    /// Limits the size of a sent message. The default is no limit.
    #[must_use]
    pub fn max_encoding_message_size(self, limit: usize) -> Self {
        Self(self.0.max_encoding_message_size(limit))
    }
";

/// The method of `Client` and `Server` that carries `call`.
fn kind(call: &Method) -> &'static str {
    match (call.client_streaming, call.server_streaming) {
        (false, false) => "unary",
        (false, true) => "server_streaming",
        (true, true) => "streaming",
        (true, false) => panic!(
            "{} streams requests but has a single reply, which nbd-rpc does not support: stream \
             the reply too",
            call.proto_name
        ),
    }
}

fn path(service: &Service, call: &Method) -> String {
    format!("/{}.{}/{}", service.package, service.proto_name, call.proto_name)
}

fn doc(comments: &Comments) -> String {
    let mut text = String::new();
    comments.append_with_indent(0, &mut text);
    text
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}
