package schemas

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/schema/format"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

var schemaTypes = []string{api.Avro, api.Protobuf, api.JSONSchema}

func (a *app) registerCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "register <subject> {<file> | -}",
		Short: "Add a schema to a subject, as its next version",
		Long: `register reads a schema from a file, or from standard input for "-", and adds it to a subject. It fails
if the schema breaks the subject's compatibility level. If the subject already has the schema, nothing changes.`,
		Example: `  zue-client schema register orders-value order.avsc
  zue-client schema register payments-value payment.proto --reference money.proto=money.proto:1`,
	}
	return a.withSchema(cmd, func(ctx context.Context, s cli.Server, r api.Registration) error {
		result, err := call(ctx, a, s, api.RegisterSchema, r)
		if err != nil {
			return err
		}
		added := cmp.Or(result.Schema, new(api.Schema))
		text := fmt.Sprintf("registered as version %d of %s, with id %d\n", added.Version, r.Subject, added.ID)
		if !result.Created {
			text = "already " + text
		}
		return a.Print(text, result)
	})
}

func (a *app) checkCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "check <subject> {<file> | -}",
		Short: "Check whether a schema is compatible with a subject",
		Long: `check compares a schema with the versions of a subject as "schema register" does, but changes nothing.
The exit code is 1 if the schema is invalid or incompatible. It is also 1 if the subject has no version, because its
name may be misspelled, unless you add --allow-new.`,
		Example: `  zue-client schema check orders-value order.avsc
  zue-client schema check refunds-value refund.avsc --allow-new`,
	}
	allowNew := cmd.Flags().Bool("allow-new", false, "accept a subject that has no version yet")
	return a.withSchema(cmd, func(ctx context.Context, s cli.Server, r api.Registration) error {
		r.DryRun = true
		result, err := call(ctx, a, s, api.RegisterSchema, r)
		if err != nil {
			return err
		}
		problems := append([]api.Incompatibility{}, result.Incompatibilities...) // [] instead of null in JSON
		verdict := map[string]any{"compatible": len(problems) == 0, "incompatibilities": problems}
		if len(problems) == 0 {
			_, err := call(ctx, a, s, api.GetSchemaVersion, api.VersionQuery{Subject: r.Subject})
			switch {
			case err == nil:
				return a.Print("compatible with "+r.Subject+"\n", verdict)
			case !cli.IsCode(err, wire.CodeUnknownSchema):
				return err
			case *allowNew:
				return a.Print("valid as the first version of "+r.Subject+"\n", verdict)
			}
			return fmt.Errorf(`subject %s has no version to compare with: see "zue-client schema list" for the names, `+
				"or add --allow-new if the subject is new", r.Subject)
		}
		text := "not compatible with " + r.Subject + ":\n"
		for _, p := range problems {
			text += "- " + cli.Printable(p.Message) + "\n"
		}
		return cmp.Or(a.Print(text, verdict), program.ErrReported)
	})
}

// withSchema gives cmd the arguments and flags that describe a schema, and sets its RunE to read the schema and run
// action. It returns cmd.
func (a *app) withSchema(
	cmd *cobra.Command, action func(context.Context, cli.Server, api.Registration) error,
) *cobra.Command {
	var r api.Registration
	var references []string
	cmd.Flags().StringVar(&r.Type, "type", "",
		"the schema's `language`: AVRO, PROTOBUF or JSON (default: PROTOBUF for a .proto file, none for .json, else AVRO)")
	cmd.Flags().StringArrayVar(&references, "reference", nil,
		"`name=subject:version` of a type or file that the schema imports; can be repeated")
	cmd.Flags().BoolVar(&r.Normalize, "normalize", false, "ignore differences such as the order of properties")
	cli.CompleteFlag(cmd, "type", cli.Words(schemaTypes...))
	cmd.Args = cli.WantArgs("subject", "file")
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, typed string) ([]string, cobra.ShellCompDirective) {
		if len(args) == 1 {
			return nil, cobra.ShellCompDirectiveDefault // the shell completes files
		}
		return cli.Positions(a.subjectNames())(cmd, args, typed)
	}
	cmd.RunE = a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) (err error) {
		r.Subject = args[0]
		if r.Type, err = schemaType(r.Type, args[1]); err != nil {
			return err
		}
		if r.References, err = parseReferences(references); err != nil {
			return err
		}
		if r.Text, err = a.readSchema(cmd.Context(), args[1]); err != nil {
			return err
		}
		return action(cmd.Context(), s, r)
	})
	return cmd
}

// schemaType returns the language of a schema, from the value of --type or else from the name of its file.
func schemaType(flag, path string) (string, error) {
	switch {
	case flag != "":
		return oneOf("type", flag, schemaTypes)
	case filepath.Ext(path) == ".proto":
		return api.Protobuf, nil
	case filepath.Ext(path) == ".json":
		return "", program.Usagef("missing: --type, because %s can be AVRO or JSON", path)
	}
	return api.Avro, nil
}

// referenceSyntax allows "=" in the name, which can be a URL, and ":" in the subject.
var referenceSyntax = regexp.MustCompile(`^(.+)=(.+):(.+)$`)

func parseReferences(flags []string) (references []api.SchemaReference, err error) {
	for _, flag := range flags {
		parts := referenceSyntax.FindStringSubmatch(flag)
		if parts == nil {
			return nil, program.Usagef("--reference %s: must be name=subject:version, such as shop.Money=money:1", flag)
		}
		version, err := parseVersion(parts[3])
		if err != nil {
			return nil, fmt.Errorf("--reference %s: %w", flag, err)
		}
		references = append(references, api.SchemaReference{Name: parts[1], Subject: parts[2], Version: version})
	}
	return references, nil
}

// readSchema returns the contents of a file, or of standard input for "-".
func (a *app) readSchema(ctx context.Context, path string) (string, error) {
	input := a.Stdin
	if path != "-" {
		file, err := os.Open(program.FromCaller(path))
		if err != nil {
			return "", fmt.Errorf("read the schema: %w", err)
		}
		defer file.Close()
		input = file
	}
	input = usertext.NewReader(program.Interruptible(ctx, input))
	text, err := io.ReadAll(io.LimitReader(input, format.MaxSchemaBytes+1))
	if err != nil {
		return "", fmt.Errorf("read the schema: %w", err)
	}
	if len(text) > format.MaxSchemaBytes {
		return "", fmt.Errorf("read the schema: it is larger than the limit of %s", units.Size(format.MaxSchemaBytes))
	}
	if err := usertext.CheckUTF8(text); err != nil {
		return "", fmt.Errorf("%s: %w", path, err)
	}
	return string(text), nil
}
