package records

import (
	"bytes"
	"context"
	"fmt"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/schema"
	"github.com/zue-log/zue/net/wire"
)

// load sets c.record to the current record of the iterator t, and reports whether it passes the filters --key,
// --search, --filter, --since and --until. It decodes only what the filters and the output need.
func (c *consumer) load(ctx context.Context, t *client.Tail) (wanted bool, err error) {
	o, r := &c.options, &c.record
	*r = recordtext.Record{Record: t.Record(), Topic: t.Partition().Topic(), Partition: t.Partition().Index()}
	switch {
	case o.all && (r.Topic == "" || wire.ReservedTopic(r.Topic)): // a deleted topic has no name
		return false, nil
	case !o.since.IsZero() && time.UnixMilli(r.Timestamp).Before(o.since):
		return false, nil
	case !o.until.IsZero() && !time.UnixMilli(r.Timestamp).Before(o.until):
		return false, nil
	}
	if o.printsKey || o.key != nil || o.search != nil || o.filter.UsesKey() {
		if r.DecodedKey, err = c.decode(ctx, "key", r.Key); err != nil {
			return false, err
		}
	}
	if o.key != nil && !hasKey(r, o.key) {
		return false, nil
	}
	if o.printsValue || o.search != nil || o.filter.UsesValue() {
		if r.DecodedValue, err = c.decode(ctx, "value", r.Value); err != nil {
			return false, err
		}
	}
	if o.search != nil && !o.search.Matches(r.Readable()) {
		return false, nil
	}
	if o.filter == nil {
		return true, nil
	}
	c.filtered++
	return o.filter.Matches(r, nil)
}

// reportFilterFailures explains an empty output if --filter has failed on records, because a mistyped field name would
// otherwise look as if no record matched. It returns an error if the filter has worked on no record at all.
func (c *consumer) reportFilterFailures() error {
	f := c.options.filter
	if f == nil || f.Failures == 0 || c.printed > 0 {
		return nil
	}
	if f.Failures == c.filtered {
		return fmt.Errorf("--filter failed on every record: %s", f.FirstFailure)
	}
	// f.Failures is not shown, because --last can examine a record twice.
	c.app.Warn("no record matched, and --filter failed on at least one: %s", f.FirstFailure)
	return nil
}

// decode decodes the key or value of c.record. It returns nil if data has no schema.
func (c *consumer) decode(ctx context.Context, part string, data []byte) (*recordtext.Decoded, error) {
	id, payload, ok := schema.Split(data)
	if !ok || c.options.raw || wire.ReservedTopic(c.record.Topic) {
		return nil, nil
	}
	of := topicPart{c.record.Topic, part}
	decoded, err := c.decoder.decode(ctx, of, id, payload)
	if decoded != nil && decoded.Err != nil && !c.warnedOfBytes[of] {
		c.warnedOfBytes[of] = true
		c.app.Warn("cannot decode the %s at offset %d of %s/%d: %v; such %ss are treated as bytes, "+
			"and --json shows the reason for each",
			part, c.record.Offset, of.topic, c.record.Partition, decoded.Err, part)
	}
	return decoded, err
}

// hasKey reports whether want is the record's key: its bytes, its decoded JSON or, if that is a string, its content.
func hasKey(r *recordtext.Record, want []byte) bool {
	if r.Key != nil && bytes.Equal(r.Key, want) {
		return true
	}
	decoded := r.DecodedKey.Or(nil)
	if decoded == nil {
		return false
	}
	// Quotes around want always mean JSON, so that "a" does not also select the key whose content has these quotes.
	wantsJSONString := jsontext.Value(want).Kind() == '"' && jsontext.Value(want).IsValid()
	if jsontext.Value(decoded).Kind() == '"' && !wantsJSONString {
		content, err := jsontext.AppendUnquote(nil, decoded)
		return err == nil && bytes.Equal(content, want)
	}
	a, errA := jsontext.AppendFormat(nil, decoded, jsontext.ReorderRawObjects(true))
	b, errB := jsontext.AppendFormat(nil, want, jsontext.ReorderRawObjects(true))
	return errA == nil && errB == nil && bytes.Equal(a, b)
}
