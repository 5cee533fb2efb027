// Package config implements "zue-client config": it keeps a cluster's topics, users, quotas, schemas and settings in
// YAML files, and changes the settings of the whole cluster. docs/guides/configuration-as-code.md describes the files.
//
// An apply parses and merges the files, compares them with the cluster, lets the server check each step of the
// resulting plan, and only then makes the steps, in the order of their phases. It keeps no state, so a second run plans
// what an interrupted one has left.
package config

import (
	"context"
	"encoding/json"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
)

// Commands returns the top-level commands of this package.
func Commands(a *cli.App) []*cobra.Command {
	cmd := cli.Parent(&cobra.Command{
		Use:   "config",
		Short: "Keep the cluster's configuration in files, and change its settings",
		Long: `export and apply keep topics, users, roles, ACLs, quotas, the settings of groups, schemas and the
cluster's settings in YAML files. set, unset and list manage those settings, which override the flags of all nodes.`,
		Example: `  zue-client config export > cluster.yaml
  zue-client config apply cluster.yaml
  zue-client config set retention-age=7d`,
	})
	cmd.AddCommand(exportCommand(a), applyCommand(a), schemaCommand(a), setCommand(a), unsetCommand(a), listCommand(a))
	return []*cobra.Command{cmd}
}

// withCluster connects to s, and calls do.
func withCluster(ctx context.Context, a *cli.App, s cli.Server, do func(*cluster) error) error {
	connected, err := a.Dial(ctx, s, client.Options{})
	if err != nil {
		return err
	}
	defer connected.Close()
	c := &cluster{ctx: ctx, client: connected, timeout: a.Timeout, warn: a.Warn}
	if err := c.prepare(); err != nil {
		return err
	}
	return do(c)
}

func exportCommand(a *cli.App) *cobra.Command {
	var within []string
	cmd := &cobra.Command{
		Use:   "export",
		Short: "Print the cluster's configuration as YAML",
		Long: `export prints a file for "config apply", without passwords and tokens. With --scope, it leaves out
the sections that you may not see, and warns of them.`,
		Example: `  zue-client config export > cluster.yaml
  zue-client config export --scope 'payments.*' > payments.yaml`,
		Args: cli.WantArgs(),
	}
	cmd.Flags().StringArrayVar(&within, "scope", nil,
		"export only what has this `name`, or this prefix followed by *; can be repeated")
	cmd.RunE = a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
		if err := scope(within).check(); err != nil {
			return program.Usagef("--%w", err)
		}
		return withCluster(cmd.Context(), a, s, func(c *cluster) error {
			f, err := export(c, within)
			if err != nil {
				return err
			}
			text, err := encode(f)
			if err != nil {
				return err
			}
			return a.Print(text, f)
		})
	})
	return cmd
}

func schemaCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "schema",
		Short:   "Print the JSON Schema of the files, for editors",
		Example: "  zue-client config schema > zue.schema.json",
		Args:    cli.WantArgs(),
		RunE: func(*cobra.Command, []string) error {
			text, err := json.MarshalIndent(jsonSchema(), "", "  ")
			if err != nil {
				return err
			}
			return a.Print(string(text)+"\n", jsonSchema())
		},
	}
}
