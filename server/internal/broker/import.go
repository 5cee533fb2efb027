package broker

import (
	"math"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
)

// docs/internals/import.md describes imports.

var (
	errImporting = errcode.New(errcode.Importing,
		`the topic is being imported: it accepts records after "zue-client import finish"`)
	errImportOffset = errcode.New(errcode.InvalidRequest, "an imported batch cannot begin after offset %d",
		uint64(catalog.MaxImportOffset))
)

// importPolicy replaces a topic's settings for validating batches that are imported from Kafka, because such batches
// may predate the current settings.
var importPolicy = func() catalog.Policy {
	p := BuiltinPolicy()
	p.TimestampAfterMillis = math.MaxInt64
	return p
}()

// describeImported returns the error of an imported batch with the partition and the offset added to its message, so
// that the client can tell which of the request's batches failed.
func (ad *Admission) describeImported(b *Batch) error {
	topic, index, known := ad.caller.PartitionName(b.To.number)
	f := *errcode.Of(b.Err)
	if known {
		f.Message = errcode.New(f.Kind, "offset %d of %s/%d: %s", b.EndOffset+b.Gap, topic, index, f.Message).Message
	}
	return &f
}
