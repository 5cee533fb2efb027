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

// ImportSource returns the source from which a topic is or was imported, or "", and whether the import is still
// running. The caller must have checked the describe permission.
func (c *Caller) ImportSource(topic string) (source string, importing bool) {
	return c.broker.catalog.ImportSource(topic)
}

// importCount caches the number of topics that are being imported. It is valid until topics or their settings change.
type importCount struct {
	version [2]uint64
	topics  int
}

// importingTopics returns the number of topics that are being imported. It caches the count until a topic or a setting
// changes.
func (b *Broker) importingTopics() int {
	version := [2]uint64{b.catalog.TopicsVersion(), b.catalog.AppliedSettingsIndex()}
	if last := b.imports.Load(); last != nil && last.version == version {
		return last.topics
	}
	count := 0
	counted := map[uint32]bool{}
	// Imported lists partitions, not topics. To count each topic once, mark all its partitions when the first is seen.
	for _, number := range b.catalog.Imported() {
		if policy, _ := b.policy(number); !policy.Importing || counted[number] {
			continue
		}
		t, _ := b.catalog.TopicOf(number) // after a deletion, the next call counts again
		for _, other := range t.Partitions {
			counted[other] = true
		}
		count++
	}
	b.imports.Store(&importCount{version, count})
	return count
}

// describeImported returns the error of an imported batch with the partition and the offset added to its message, so
// that the client can tell which of the request's batches failed.
func (c *Caller) describeImported(b *Batch) error {
	topic, index, known := c.PartitionName(b.To.number)
	f := *errcode.Of(b.Err)
	if known {
		f.Message = errcode.New(f.Kind, "offset %d of %s/%d: %s", b.EndOffset+b.Gap, topic, index, f.Message).Message
	}
	return &f
}
