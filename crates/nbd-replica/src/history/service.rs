//! The gRPC service `History`.

use std::sync::Arc;

use nbd_rpc::v1::history_record::Content;
use nbd_rpc::v1::history_server::{self, HistoryServer};
use nbd_rpc::{CallRefusal, Credentials, KnownCluster, MESSAGE_BYTES_MAX, v1};
use nbd_service::workers::run_blocking;
use tonic::{Request, Response, Status};

use super::{History, records};

struct HistoryService {
    history: History,
    cluster: KnownCluster,
}

pub(crate) fn server(history: History, cluster: KnownCluster) -> HistoryServer {
    HistoryServer::new(HistoryService { history, cluster })
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl HistoryService {
    fn admit(&self, cluster: &str) -> Result<History, Status> {
        self.cluster.check_observer(cluster)?;
        let history = Some(self.history.clone()).filter(History::is_on);
        history.ok_or_else(|| Status::unimplemented("the node runs with --history false"))
    }
}

impl history_server::History for HistoryService {
    async fn copy_records(
        &self,
        request: Request<v1::CopyRecordsRequest>,
    ) -> Result<Response<v1::CopyRecordsReply>, Status> {
        Credentials::of(&request).check_node(&request.get_ref().node)?;
        let v1::CopyRecordsRequest { cluster, node, records } = request.into_inner();
        let history = self.admit(&cluster)?;
        let is_own = |content: &Content| match content {
            Content::Event(_) => true,
            Content::Measured(sample) => sample.node == node,
            Content::Summary(_) => false,
        };
        for content in records.into_iter().filter_map(|record| record.content).filter(is_own) {
            history.with_state(|state| state.add(content));
        }
        Ok(Response::new(v1::CopyRecordsReply {}))
    }

    async fn add_event(
        &self,
        request: Request<v1::AddEventRequest>,
    ) -> Result<Response<v1::AddEventReply>, Status> {
        let v1::AddEventRequest { cluster, event } = request.into_inner();
        self.admit(&cluster)?.record(event.ok_or(CallRefusal::Malformed("no event"))?);
        Ok(Response::new(v1::AddEventReply {}))
    }

    async fn list_events(
        &self,
        request: Request<v1::ListEventsRequest>,
    ) -> Result<Response<v1::ListEventsReply>, Status> {
        let query = request.into_inner();
        let events = self.admit(&query.cluster)?.with_state(|state| state.records.events(&query));
        Ok(Response::new(v1::ListEventsReply { events }))
    }

    async fn list_samples(
        &self,
        request: Request<v1::ListSamplesRequest>,
    ) -> Result<Response<v1::ListSamplesReply>, Status> {
        let query = request.into_inner();
        let history = self.admit(&query.cluster)?;
        let me = history.0.as_ref().map_or("", |shared| shared.node.as_str());
        let encoded = history.with_state(|state| state.records.samples(&query, me));
        let convert = move |bytes: Arc<[u8]>| {
            let mut sample = records::decode(&bytes);
            sample.volumes.retain(|volume| volume.volume == query.volume);
            sample.traffic.take_if(|_| query.volume != 0);
            sample
        };
        // Decoding takes milliseconds, in which this thread would serve no client.
        let samples = run_blocking(move || encoded.into_iter().map(convert).collect()).await;
        Ok(Response::new(v1::ListSamplesReply { samples }))
    }
}
