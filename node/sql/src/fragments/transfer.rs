//! Sends and receives the answer of a fragment, as an Arrow stream. The stream ends with an empty
//! batch, so that a truncated answer is never mistaken for a complete one.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use datafusion::arrow::buffer::Buffer;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::arrow::ipc::reader::StreamDecoder;
use datafusion::arrow::ipc::writer::StreamWriter;
use datafusion::arrow::record_batch::RecordBatch;
use datafusion::common::{DataFusionError, Result, exec_err};
use datafusion::execution::TaskContext;
use datafusion::physical_plan::SendableRecordBatchStream;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use tallymesh_protocol::sql::{Delegate, Fetch, Fragment};

use crate::functions::value::outer;
use crate::node::Node;
use crate::plan::leaf::Source;
use crate::plan::scans::Scans;
use crate::types::compact;

/// Encodes the rows of a fragment.
///
/// # Errors
/// The rows have a type that Arrow cannot encode.
pub fn encode(batches: SendableRecordBatchStream) -> Result<impl Stream<Item = Result<Bytes>>> {
    let mut writer = StreamWriter::try_new(Vec::new(), &batches.schema())?;
    let end = stream::iter([Ok(RecordBatch::new_empty(batches.schema()))]);
    let batches = batches.try_filter(|batch| std::future::ready(batch.num_rows() > 0));
    Ok(batches.chain(end).map(move |batch| {
        // Compacted, because the batches of an aggregate share the string data of all groups.
        writer.write(&compact(batch?)?)?;
        Ok(Bytes::from(std::mem::take(writer.get_mut())))
    }))
}

/// A fragment that another node runs.
#[derive(Debug)]
pub struct Remote {
    pub node: Node,
    pub request: Delegate,
    pub scans: Arc<Scans>,
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Fragment { files, table, .. } = &self.request.fragment;
        write!(f, "Aggregated by another node: {} files of {table}", files.len())
    }
}

impl Source for Remote {
    fn rows(
        &self,
        schema: SchemaRef,
        _: usize,
        _: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        let (node, request, scans) = (self.node.clone(), self.request.clone(), self.scans.clone());
        let started = async move {
            let fragment = node.delegate(&request).await.map_err(outer)?;
            let receiver = Receiver {
                node,
                fetch: Fetch { number: request.number, fragment },
                decoder: StreamDecoder::new(),
                received: Buffer::default(),
                has_more: true,
                is_whole: false,
            };
            Ok::<_, DataFusionError>(stream::try_unfold(receiver, Receiver::next))
        };
        let expected = schema.clone();
        let batches = stream::once(started)
            .try_flatten()
            .map(move |batch| Ok(RecordBatch::try_new(expected.clone(), batch?.into_parts().1)?))
            .inspect_err(move |_: &DataFusionError| {
                scans.has_failed_fragment.store(true, Ordering::Relaxed);
            });
        Ok(Box::pin(RecordBatchStreamAdapter::new(schema, batches)))
    }
}

struct Receiver {
    node: Node,
    fetch: Fetch,
    decoder: StreamDecoder,
    /// Bytes that are not decoded yet.
    received: Buffer,
    has_more: bool,
    /// Whether the last batch has arrived.
    is_whole: bool,
}

impl Receiver {
    async fn next(mut self) -> Result<Option<(RecordBatch, Self)>> {
        loop {
            if let Some(batch) = self.decoder.decode(&mut self.received)? {
                self.is_whole = batch.num_rows() == 0;
                return Ok(Some((batch, self)));
            }
            if !self.has_more {
                return if self.is_whole { Ok(None) } else { exec_err!("a fragment was cut off") };
            }
            let (bytes, has_more) = self.node.fetch(&self.fetch).await.map_err(outer)?;
            (self.received, self.has_more) = (Buffer::from(bytes), has_more);
        }
    }
}
