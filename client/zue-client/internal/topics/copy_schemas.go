package topics

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

// checkSchemas returns an error unless the ids in a topic's two subjects stand for the same schemas in the target
// cluster. Otherwise the copied records would be unreadable, or be decoded with the wrong schemas.
func (c *topicCopy) checkSchemas(ctx context.Context, topic string) error {
	for _, name := range []string{topic + "-key", topic + "-value"} {
		subject, err := client.Call(c.Limit(ctx), c.source, api.DescribeSubject, api.SubjectName{Subject: name})
		if err != nil && !cli.IsCode(err, wire.CodeUnknownSchema) {
			return err
		}
		if len(subject.Versions) > 0 && c.as != topic {
			c.Warn("subject %s does not apply to topic %s: for its permissions and for schema validation, "+
				"register the schemas as %s too", name, c.as, c.as+strings.TrimPrefix(name, topic))
		}
		for _, v := range subject.Versions {
			query := api.SchemaID{ID: v.ID, Imports: true}
			want, err := client.Call(c.Limit(ctx), c.source, api.GetSchema, query)
			if err != nil {
				return err
			}
			got, err := client.Call(c.Limit(ctx), c.target, api.GetSchema, query)
			if err != nil && !cli.IsCode(err, wire.CodeUnknownSchema) {
				return err
			}
			if got.Type != want.Type || got.Text != want.Text || !slices.Equal(got.Imports, want.Imports) {
				return fmt.Errorf("the records may use version %d of subject %s, but in the target cluster, its id %d "+
					"is unknown or belongs to another schema: register the schema with that id in the mode IMPORT, "+
					"or add --skip-schemas", v.Version, name, v.ID)
			}
		}
	}
	return nil
}
