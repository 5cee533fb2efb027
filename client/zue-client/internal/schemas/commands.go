// Package schemas implements the zue-client commands for the schema registry.
package schemas

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

// app wraps the shared state of zue-client, so that this package can define its commands as methods.
type app struct{ *cli.App }

// Commands returns the top-level commands of this package.
func Commands(shared *cli.App) []*cobra.Command {
	a := &app{shared}
	cmd := cli.Parent(&cobra.Command{
		Use:   "schema",
		Short: "Register, check, list and delete Avro, Protobuf and JSON schemas",
		Long: `The schema registry keeps the versions of a schema under a name, which is called a subject. The values of
the topic orders have the subject orders-value, and its keys orders-key. For a guide, see docs/guides/schemas.md.`,
		Example: `  zue-client schema register orders-value order.avsc
  zue-client schema show orders-value`,
	})
	cmd.AddCommand(a.listCommand(), a.showCommand(), a.registerCommand(), a.checkCommand(), a.deleteCommand(),
		a.alterCommand())
	return []*cobra.Command{cmd}
}

// call connects to the cluster, and runs one operation.
func call[A, R any](ctx context.Context, a *app, s cli.Server, op api.Op[A, R], argument A) (result R, err error) {
	options := s.Reading()
	if op.OnLeader {
		options = client.Options{}
	}
	err = a.WithClient(ctx, s, options, func(ctx context.Context, c *client.Client) error {
		result, err = client.Call(ctx, c, op, argument)
		return err
	})
	return result, err
}

// optionalSubject accepts one subject or none. It refuses an empty one, such as from an unset shell variable, which
// would select the whole registry.
func optionalSubject(_ *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	if args[0] == "" {
		return program.Usagef(`subject "": must not be empty`)
	}
	return program.CheckArgs(args, "subject")
}

// parseVersion parses the number of a version, or "latest".
func parseVersion(text string) (int32, error) {
	if text == "latest" {
		return api.LatestVersion, nil
	}
	version, err := units.ParseInteger[int32](text)
	if err != nil || version < 1 {
		return 0, program.Usagef("version %q: must be a positive number, or latest", text)
	}
	return version, nil
}

// subjectNames returns a shell completer for the names of subjects.
func (a *app) subjectNames() cli.Completer {
	return a.FromServer(func(ctx context.Context, s cli.Server) (names []string) {
		subjects, _ := a.subjects(ctx, s, api.SubjectQuery{}) // the names serve only as suggestions
		for _, subject := range subjects {
			names = append(names, subject.Name)
		}
		return names
	})
}
