package records

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/recordtext"
	"github.com/zue-log/zue/net/api"
)

// addSchemaFlags adds the flags that choose the schema of keys or of values. part is "key" or "value".
func addSchemaFlags(cmd *cobra.Command, part string, choice *recordtext.SchemaChoice) {
	flags := cmd.Flags()
	flags.StringVar(&choice.Subject, part+"-subject", "",
		"encode each "+part+", which must be JSON, with the schema of this `subject`")
	flags.Int32Var(&choice.Version, part+"-version", 0, "`version` of --"+part+"-subject (default the latest)")
	flags.StringVar(&choice.Message, part+"-message", "",
		"full `name` of the "+part+"s' Protobuf message type (default the schema's first)")
}

// checkSchemaFlags validates the flags of addSchemaFlags.
func checkSchemaFlags(cmd *cobra.Command, part string, choice recordtext.SchemaChoice) error {
	switch {
	case cli.Given(cmd, part+"-subject") && choice.Subject == "":
		return program.Usagef(`--%s-subject "": must not be empty`, part)
	case cli.Given(cmd, part+"-version") && choice.Version < 1:
		return program.Usagef("--%s-version %d: must be 1 or more", part, choice.Version)
	}
	return cmp.Or(cli.Needs(cmd, part+"-version", part+"-subject"), cli.Needs(cmd, part+"-message", part+"-subject"))
}

// errNotAhead stops [producer.parseAhead] at a line that would change the producer or its cache of schemas.
var errNotAhead = errors.New("the line must be parsed in its turn")

// prepareEncoding connects p.options.encoding to the registry, and encodes --key, whose bytes determine the partition.
// It looks up the subjects of the flags at once, so that a mistake is reported before the user types a record.
func (p *producer) prepareEncoding(ctx context.Context, c *client.Client) (err error) {
	cache := schemaCache{client: c}
	find := func(choice recordtext.SchemaChoice) (parsedSchema, error) {
		found, cached := cache.schemas[choice]
		if p.parsingAhead && (!cached || !p.usesSchemas) {
			return found, errNotAhead
		}
		if cached {
			return found, nil
		}
		return cache.download(p.app.Limit(ctx), choice)
	}
	o := &p.options
	o.encoding.Encode = func(choice recordtext.SchemaChoice, text []byte) ([]byte, error) {
		found, err := find(choice)
		if err != nil {
			return nil, err
		}
		if !p.parsingAhead {
			p.usesSchemas = true
		}
		return recordtext.EncodeJSON(found.Schema, found.id, text, choice.Message)
	}
	for _, choice := range []recordtext.SchemaChoice{o.encoding.Key, o.encoding.Value} {
		if choice.Subject == "" {
			continue
		}
		if _, err := find(choice); err != nil {
			return err
		}
	}
	if o.tombstone && o.encoding.Key.Subject == "" {
		if err := p.refuseEncodedKeys(ctx, c); err != nil {
			return err
		}
	}
	o.key, err = o.encoding.EncodeKey(o.key)
	return err
}

// refuseEncodedKeys fails if the topic's keys have a schema. consume prints an encoded key and its JSON text alike, so
// the user would otherwise believe that a tombstone for that text has deleted the key.
func (p *producer) refuseEncodedKeys(ctx context.Context, c *client.Client) error {
	subject := p.topic.Name() + "-key"
	if _, err := client.Call(p.app.Limit(ctx), c, api.GetSchemaVersion, api.VersionQuery{Subject: subject}); err != nil {
		return nil // a server that is down also fails the append
	}
	return fmt.Errorf("the topic's keys have a schema, so a tombstone with a plain key would delete nothing: "+
		`add --key-subject %s, or send {"key":"...","value":null} with --json if the key is plain`, subject)
}
