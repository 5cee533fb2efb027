package topics

import (
	"context"
	"fmt"
	"slices"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/schema"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/storage/batch"
)

// maxUnknownIDs is the number of ids that the source does not know, after which a topic's keys, or its values, are taken
// for other binary data. Such data can look like the wire format, with another id in each record.
const maxUnknownIDs = 1000

// schemaCheck returns a function that fails for a record whose schema id does not stand for the same schema in the
// target cluster, where the record would be unreadable or be decoded wrongly. The records are checked instead of the
// topic's subjects, because they can have the schemas of any subject. The result is nil if the source has no schemas.
func (c *topicCopy) schemaCheck(ctx context.Context, topic string) (func(*batch.Record) error, error) {
	list, err := client.Call(c.Limit(ctx), c.source, api.ListSubjects, api.SubjectQuery{Limit: 1, Deleted: true})
	if err != nil || len(list.Subjects) == 0 {
		return nil, err
	}
	for _, suffix := range []string{"-key", "-value"} {
		_, err := client.Call(c.Limit(ctx), c.source, api.DescribeSubject, api.SubjectName{Subject: topic + suffix})
		if err == nil && c.as != topic {
			c.Warn("subject %s does not apply to topic %s: for its permissions and for schema validation, "+
				"register the schemas as %s too", topic+suffix, c.as, c.as+suffix)
		}
	}
	keys := &idCheck{topicCopy: c, seen: map[int32]bool{}}
	values := &idCheck{topicCopy: c, seen: map[int32]bool{}}
	return func(r *batch.Record) error {
		if err := keys.check(ctx, r.Key); err != nil {
			return fmt.Errorf("the key at offset %d: %w", r.Offset, err)
		}
		if err := values.check(ctx, r.Value); err != nil {
			return fmt.Errorf("the value at offset %d: %w", r.Offset, err)
		}
		return nil
	}, nil
}

// idCheck checks the schema ids of a topic's keys, or of its values. It looks up each id once.
type idCheck struct {
	*topicCopy
	seen    map[int32]bool
	unknown int // the number of ids that the source does not have
	// integers says that data of 8 bytes has turned out to have no schema. The integer 20,000,000 begins with the "id" 1.
	integers bool
}

// check returns an error if data has the id of a schema that the target does not have under that id.
func (c *idCheck) check(ctx context.Context, data []byte) error {
	id, payload, framed := schema.Split(data)
	mayBeInteger := len(data) == 8
	if !framed || c.seen[id] || c.unknown == maxUnknownIDs || mayBeInteger && c.integers {
		return nil
	}
	query := api.SchemaID{ID: id, Imports: true}
	want, err := client.Call(c.Limit(ctx), c.source, api.GetSchema, query)
	switch {
	case cli.IsCode(err, wire.CodeUnknownSchema):
		c.seen[id] = true
		c.unknown++
		return nil
	case err != nil:
		return fmt.Errorf("look up schema %d in the source (--skip-schemas needs no schemas): %w", id, err)
	case mayBeInteger && !matches(want, payload):
		c.integers = true
		return nil
	}
	c.seen[id] = true
	got, err := client.Call(c.Limit(ctx), c.target, api.GetSchema, query)
	if err != nil && !cli.IsCode(err, wire.CodeUnknownSchema) {
		return fmt.Errorf("look up schema %d in the target: %w", id, err)
	}
	if got.Type != want.Type || got.Text != want.Text || !slices.Equal(got.Imports, want.Imports) {
		return fmt.Errorf("it uses version %d of subject %s, but in the target cluster, its id %d "+
			"is unknown or belongs to another schema: register the schema with that id in the mode IMPORT, "+
			"or add --skip-schemas", want.Version, want.Subject, id)
	}
	return nil
}

// matches reports whether a short payload can be decoded with a schema.
func matches(s api.Schema, payload []byte) bool {
	parsed, err := schema.Parse(s)
	if err == nil {
		_, _, err = parsed.Decode(payload, 1<<20)
	}
	return err == nil
}
