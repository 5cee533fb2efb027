package records

import (
	"bytes"
	"context"
	"fmt"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/zue-log/zue/internal/filter"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/internal/schema"
	"github.com/zue-log/zue/net/wire"
)

// decodeFunc decodes the payload that follows a schema's id in a part of r, which is "key" or "value".
type decodeFunc func(r *scanned, part string, id int32, payload []byte) (*recordtext.Decoded, error)

// examine sets r.wanted if r passes the filters --key, --search, --filter, --since and --until. It decodes only what
// the filters and the output need. f is o.filter, or a copy of it.
func (o *consumeOptions) examine(r *scanned, decode decodeFunc, f *filter.Filter) (err error) {
	switch {
	case o.all && (r.Topic == "" || wire.ReservedTopic(r.Topic)): // a deleted topic has no name
		return nil
	case !o.since.IsZero() && time.UnixMilli(r.Timestamp).Before(o.since):
		return nil
	case !o.until.IsZero() && !time.UnixMilli(r.Timestamp).Before(o.until):
		return nil
	}
	decodePart := func(part string, data []byte) (*recordtext.Decoded, error) {
		id, payload, ok := schema.Split(data)
		if !ok || o.raw || wire.ReservedTopic(r.Topic) {
			return nil, nil
		}
		return decode(r, part, id, payload)
	}
	if o.printsKey || o.key != nil || o.search != nil || f.UsesKey() {
		if r.DecodedKey, err = decodePart("key", r.Key); err != nil {
			return err
		}
	}
	if o.key != nil && !hasKey(&r.Record, o.key) {
		return nil
	}
	if o.printsValue || o.search != nil || f.UsesValue() {
		if r.DecodedValue, err = decodePart("value", r.Value); err != nil {
			return err
		}
	}
	r.wanted = o.search == nil || o.search.Matches(r.Readable())
	if r.filtered = r.wanted && f != nil; r.filtered {
		r.wanted, err = f.Matches(&r.Record, nil)
	}
	return err
}

// examineInTurn examines r unless that was done already. It may look up schemas, and print warnings.
func (c *consumer) examineInTurn(ctx context.Context, r *scanned) (err error) {
	if !r.examined {
		decode := func(r *scanned, part string, id int32, payload []byte) (*recordtext.Decoded, error) {
			return c.decode(ctx, r, part, id, payload)
		}
		err = c.options.examine(r, decode, c.options.filter)
	}
	if r.filtered {
		c.filtered++
	}
	return err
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

// decode is like a [decodeFunc]. It warns of the first key, and the first value, of a topic that it cannot decode.
func (c *consumer) decode(
	ctx context.Context, r *scanned, part string, id int32, payload []byte,
) (*recordtext.Decoded, error) {
	of := topicPart{r.Topic, part}
	decoded, err := c.decoder.decode(ctx, of, id, payload)
	if decoded != nil && decoded.Err != nil && !c.warnedOfBytes[of] {
		c.warnedOfBytes[of] = true
		c.app.Warn("cannot decode the %s at offset %d of %s/%d: %v; such %ss are treated as bytes, "+
			"and --json shows the reason for each",
			part, r.Offset, of.topic, r.Partition, decoded.Err, part)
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
