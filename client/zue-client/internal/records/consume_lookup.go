package records

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// maxMisses limits the failed lookups for the keys, or the values, of one topic in one fetch. Binary data such as an
// 8-byte integer can look like the wire format, with another id in each record, and must not cost a request each.
const maxMisses = 20

var errManyMisses = fmt.Errorf("the schema is not in the topic's subject, and was not looked up elsewhere, "+
	"because %d other ids in nearby records were not found", maxMisses)

// topicPart stands for the keys or the values of a topic.
type topicPart struct {
	topic string
	part  string // "key" or "value"
}

// misses are the failed lookups for a topicPart.
type misses struct {
	reasons map[int32]error // by id
	// subject is the subject that is named after the topic. It is set after maxMisses, from when on only its ids are
	// looked up.
	subject *api.Subject
}

// decoder decodes keys and values with the schemas from the registry.
type decoder struct {
	schemaCache
	timeout time.Duration // of a lookup
	// misses must be cleared before each fetch, whose records can have schemas that were registered in the meantime.
	misses map[topicPart]*misses
	// sawSchemas says that the cluster uses schemas. Until then, an unknown id is taken for ordinary binary data.
	sawSchemas bool
}

// decode decodes the payload that follows a schema's id. The result is nil if the cluster has no schemas. An error
// means that the server could not be asked, so that nothing is known about the record.
func (d *decoder) decode(ctx context.Context, of topicPart, id int32, payload []byte) (*recordtext.Decoded, error) {
	choice := recordtext.SchemaChoice{ID: id}
	if _, cached := d.schemas[choice]; !cached {
		if d.misses[of] == nil {
			d.misses[of] = &misses{reasons: map[int32]error{}}
		}
		missed := d.misses[of]
		if missed.reason(id) == nil {
			if err := d.lookUp(ctx, of, id); err != nil {
				return nil, fmt.Errorf("look up schema %d (--raw needs no schemas): %w", id, err)
			}
		}
		if !d.sawSchemas {
			return nil, nil
		}
		if reason := missed.reason(id); reason != nil {
			return &recordtext.Decoded{SchemaID: id, Err: reason}, nil
		}
	}
	return recordtext.DecodePayload(d.schemas[choice].Schema, id, payload, maxDecodedBytes), nil
}

// reason returns why the server need not be asked for an id, or nil.
func (m *misses) reason(id int32) error {
	hasID := func(v api.SubjectVersion) bool { return v.ID == id }
	if m.reasons[id] == nil && m.subject != nil && !slices.ContainsFunc(m.subject.Versions, hasID) {
		return errManyMisses
	}
	return m.reasons[id]
}

// lookUp adds the schema with an id to the cache, or else the reason to d.misses.
func (d *decoder) lookUp(ctx context.Context, of topicPart, id int32) error {
	ctx, cancel := context.WithTimeout(ctx, d.timeout)
	defer cancel()
	missed := d.misses[of]
	_, err := d.download(ctx, recordtext.SchemaChoice{ID: id})
	refusal := refusalOf(err)
	switch {
	case refusal != nil:
		missed.reasons[id] = errors.New(refusal.Message)
	case errors.Is(err, errUnparsable):
		missed.reasons[id] = err
	case err != nil:
		return err
	}
	if refusal == nil || refusal.Code != wire.CodeUnknownSchema {
		d.sawSchemas = true
	}
	if !d.sawSchemas && len(missed.reasons) == 1 {
		list, err := client.Call(ctx, d.client, api.ListSubjects, api.SubjectQuery{Limit: 1, Deleted: true})
		if err != nil && refusalOf(err) == nil {
			return err
		}
		d.sawSchemas = len(list.Subjects) > 0
	}
	if len(missed.reasons) == maxMisses && missed.subject == nil {
		name := api.SubjectName{Subject: of.topic + "-" + of.part}
		subject, err := client.Call(ctx, d.client, api.DescribeSubject, name)
		if err != nil && refusalOf(err) == nil {
			return err
		}
		missed.subject = &subject
	}
	return nil
}
