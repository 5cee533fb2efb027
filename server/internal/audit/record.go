// Package audit defines the records and the topics of the audit log, aggregates authentications and refusals, and
// decides when records are committed. The broker checks permissions, and appends the records.
// docs/internals/audit-log.md has the design.
package audit

import (
	"crypto/rand"
	"encoding/json"
	"strconv"
	"time"

	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/storage/batch"
)

// Outcome says how an event has ended.
type Outcome string

// The outcomes. A change has two records: Requested, and then Succeeded, Failed or Unknown.
const (
	Requested Outcome = "requested"
	Succeeded Outcome = "succeeded"
	Failed    Outcome = "failed"
	Unknown   Outcome = "unknown"
	Denied    Outcome = "denied"
)

// Record is a record of the audit log. docs/guides/audit-log.md describes the fields.
type Record struct {
	Time    time.Time      `json:"time"`
	Event   string         `json:"event"`
	Outcome Outcome        `json:"outcome"`
	User    string         `json:"user,omitempty"`
	Token   string         `json:"token,omitempty"` // the id, which is not secret
	Client  string         `json:"client,omitempty"`
	Details map[string]any `json:"details,omitempty"`
	Error   string         `json:"error,omitempty"`
	Count   uint64         `json:"count,omitempty"`
	Last    time.Time      `json:"last,omitzero"`
	Node    uint16         `json:"node,omitempty"`
	ID      string         `json:"id"`
}

// Now returns the current time in the form that records have.
func Now() time.Time { return time.Now().UTC().Truncate(time.Millisecond) }

// AssignIDs gives each record a unique id. The ids differ only in their ends, so that they compress well.
func AssignIDs(records []Record) {
	prefix := rand.Text()[:16] // 80 bits
	for i := range records {
		records[i].ID = prefix + "-" + strconv.Itoa(i)
	}
}

// Encode returns r as a record of a topic.
func (r *Record) Encode() batch.Record {
	value, _ := json.Marshal(r) // the details consist of strings and integers, which cannot fail
	return batch.Record{Value: value}
}

const (
	// batchBytes is the size at which records continue in another batch.
	batchBytes = 512 << 10
	// compressionBytes is the size from which a batch is compressed. Every Kafka client can read gzip.
	compressionBytes = 2 << 10
)

// Batch holds encoded records for one of the audit topics.
type Batch struct {
	Topic string
	Body  []byte
	Count int
	// Essential lets the batch use the last of the disk reserve.
	Essential bool
}

// Batches encodes records for a topic.
func Batches(topic string, records []Record) (batches []Batch) {
	var part []batch.Record
	size := 0
	for i := range records {
		r := records[i].Encode()
		part = append(part, r)
		size += len(r.Value)
		if size < batchBytes && i < len(records)-1 {
			continue
		}
		codec := batch.CodecNone
		if size >= compressionBytes {
			codec = batch.CodecGzip
		}
		body, _ := batch.AppendCompressed(nil, part, time.Now().UnixMilli(), codec) // the codec is valid
		batches = append(batches, Batch{Topic: topic, Body: body, Count: len(part)})
		part, size = nil, 0
	}
	return batches
}

const dayMillis = 24 * 60 * 60 * 1000

// retentionMillis has the initial retention.ms of each audit topic.
var retentionMillis = map[string]int64{wire.AuditTopic: 90 * dayMillis, wire.AccessAuditTopic: 30 * dayMillis}

// Creation returns the request to create an audit topic.
func Creation(topic string) catalog.Change {
	return catalog.Change{Op: catalog.Create, Name: topic, Partitions: 1, Settings: []catalog.SettingValue{
		{Setting: catalog.RetentionMillis, Value: strconv.FormatInt(retentionMillis[topic], 10)},
		// With the server's default limit of size, new records could push out old ones.
		{Setting: catalog.RetentionBytes, Value: "-1"},
	}}
}

// CheckTopicChange returns an error for a change of an audit topic that could erase its own record. Only retention.ms
// may change, and must stay long enough for a collector to read about the change.
func CheckTopicChange(ch *catalog.Change) error {
	if !wire.IsAuditTopic(ch.Name) {
		return nil
	}
	if ch.Op != catalog.Alter || ch.Import {
		return errcode.New(errcode.InvalidTopic,
			"%s belongs to the audit log: you can only trim it, or set its retention.ms by itself", ch.Name)
	}
	for _, s := range ch.Settings {
		millis, _ := strconv.ParseInt(s.Value, 10, 64) // 0 if the setting is being removed
		longEnough := millis >= dayMillis || millis == -1
		if s.Setting != catalog.RetentionMillis || !longEnough {
			return errcode.New(errcode.InvalidSetting,
				"%s=%s: only retention.ms of %s can be changed, to at least %d (one day) or to -1",
				s.Setting, s.Value, ch.Name, dayMillis)
		}
	}
	return nil
}
