package broker

import (
	"context"
	"errors"

	"github.com/zue-log/zue/internal/schema"
	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/outage"
	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// Schemas is the schema registry, as far as appends need it.
type Schemas interface {
	// CheckID returns an error of kind UnknownSchema unless a subject has the schema with an id.
	CheckID(ctx context.Context, id int32, subject string) error
}

// schemaValidator checks that the keys or values for a topic carry the id of a schema of the topic's subject. Like
// Confluent's brokers, it does not decode them. It remembers its results, so it must serve only one append.
type schemaValidator struct {
	broker *Broker
	topic  string
	// caughtUp says that this request has already waited for the node to catch up with the leader. It is copied from
	// the Caller, because a pointer to the Caller would cost every append an allocation.
	caughtUp     bool
	keys, values map[int32]bool // the ids that have passed; nil if the topic does not demand a schema
}

// newSchemaValidator returns the validator for a partition, or nil if its topic demands no schemas.
func (c *Caller) newSchemaValidator(partition uint32, policy *catalog.Policy) *schemaValidator {
	if !policy.ValidateKeys && !policy.ValidateValues {
		return nil
	}
	v := &schemaValidator{broker: c.broker, caughtUp: c.caughtUp}
	v.topic, _, _ = c.PartitionName(partition) // no id passes if the topic was just deleted
	if policy.ValidateKeys {
		v.keys = map[int32]bool{}
	}
	if policy.ValidateValues {
		v.values = map[int32]bool{}
	}
	return v
}

// checkBatch checks the records of a well-formed batch. The memory for decompressing it must be reserved.
func (v *schemaValidator) checkBatch(body []byte) error {
	records, err := batch.Open(body, 0, storage.MaxDecompressedBytes)
	if err != nil {
		return v.broker.Error(err)
	}
	var r batch.Record
	for {
		if more, err := records.Next(&r); !more || err != nil {
			return v.broker.Error(err)
		}
		if err := v.checkRecord(r.Key, r.Value); err != nil {
			return err
		}
	}
}

func (v *schemaValidator) checkRecord(key, value []byte) error {
	if err := v.check("key", key, v.keys); err != nil {
		return err
	}
	return v.check("value", value, v.values)
}

// check checks one part of a record, its key or its value. Null always passes, so that tombstones are possible.
func (v *schemaValidator) check(part string, data []byte, passed map[int32]bool) error {
	id, _, framed := schema.Split(data)
	if passed == nil || data == nil || passed[id] {
		return nil
	}
	subject := v.topic + "-" + part
	if !framed {
		return errcode.New(errcode.NoSchema, "a record's %s has no schema id, but confluent.%[1]s.schema.validation "+
			"is set: encode it with a schema of subject %q", part, subject)
	}
	err := v.checkID(id, subject)
	if errors.Is(err, errcode.UnknownSchema) {
		return errcode.New(errcode.NoSchema, "a record's %s has the schema id %d, but "+
			"confluent.%[1]s.schema.validation demands a schema of subject %[3]q", part, id, subject)
	}
	passed[id] = err == nil
	return v.broker.Error(err)
}

// checkID returns an error unless a subject has the schema with an id.
func (v *schemaValidator) checkID(id int32, subject string) error {
	b := v.broker
	if err := b.Schemas.CheckID(b.Limits.Aborted, id, subject); err == nil || v.caughtUp {
		return err
	}
	// Producers do not retry a refused batch, and a new or a deposed leader may be missing the schema.
	ctx, cancel := context.WithTimeout(b.Limits.Stopping, outage.LeaderlessAfter)
	defer cancel()
	if _, err := b.ReadIndex(ctx); err != nil {
		return err
	}
	v.caughtUp = true
	return b.Schemas.CheckID(b.Limits.Aborted, id, subject)
}
