package config

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/net/wire"
)

func setCommand(a *cli.App) *cobra.Command {
	return changeCommand(a, &cobra.Command{
		Use:   "set <setting>=<value>...",
		Short: "Store settings of the cluster",
		Long: `set stores settings in the log, where they apply to all nodes at once, and override the flags of the same
names. "config list" shows the settings. Only administrators may change them.`,
		Example: `  zue-client config set auto-create-topics=false
  zue-client config set retention-age=7d default-partitions=4`,
	})
}

func unsetCommand(a *cli.App) *cobra.Command {
	return changeCommand(a, &cobra.Command{
		Use:     "unset <setting>...",
		Short:   "Remove stored settings of the cluster, so that the flags of the nodes apply again",
		Example: "  zue-client config unset retention-age",
	})
}

// changeCommand completes the command set or unset.
func changeCommand(a *cli.App, cmd *cobra.Command) *cobra.Command {
	request := api.ConfigChange{Settings: settingChanges{}}
	cmd.Flags().BoolVar(&request.DryRun, "dry-run", false, "only check and print the changes")
	addAllowDeletion(cmd, &request.AllowDeletion)
	cmd.ValidArgsFunction = cobra.NoFileCompletions
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		for _, arg := range args {
			name, text, hasValue := strings.Cut(arg, "=")
			_, twice := request.Settings[name]
			switch {
			case twice:
				return program.Usagef("%s: is given twice", name)
			case cmd.Name() == "set" && !hasValue:
				return program.Usagef("%q: must be <setting>=<value>", arg)
			case cmd.Name() == "unset" && hasValue:
				return program.Usagef("%q: must be only the name of the setting", arg)
			case hasValue:
				request.Settings[name] = &text
			default:
				request.Settings[name] = nil
			}
		}
		return cli.AtLeast("setting")(cmd, args)
	}
	cmd.RunE = a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
		return a.WithClient(cmd.Context(), s, client.Options{}, func(ctx context.Context, c *client.Client) error {
			return changeConfig(ctx, a, c, request)
		})
	})
	return cmd
}

func changeConfig(ctx context.Context, a *cli.App, c *client.Client, request api.ConfigChange) error {
	trial := api.ConfigChange{Settings: request.Settings, DryRun: true, AllowDeletion: true}
	result, err := client.Call(ctx, c, api.ChangeConfig, trial)
	if refusal, ok := errors.AsType[*wire.Error](err); ok && refusal.Code == wire.CodeInvalidTopic {
		return errors.New(refusal.Message) // the protocol has one code for all invalid settings
	}
	if err != nil {
		return err
	}
	changes, deletes := describeConfigChanges(request.Settings, result)
	verb := "would change"
	if !request.DryRun {
		if deletes != "" && !request.AllowDeletion {
			return fmt.Errorf("nothing was changed, because that deletes %s: add --allow-deletion to consent", deletes)
		}
		if _, err := client.Call(ctx, c, api.ChangeConfig, request); err != nil {
			return err
		}
		verb = "changed"
	}
	if len(changes) == 0 {
		return a.Print("no changes\n", result)
	}
	done := step{Change: verb + " the cluster's settings: " + strings.Join(changes, ", "), Deletes: deletes}
	return a.Print(describePlan([]*step{&done}), result)
}

func listCommand(a *cli.App) *cobra.Command {
	list := func(ctx context.Context, c *client.Client) error {
		config, err := client.Call(ctx, c, api.ListConfig, api.None{})
		if err != nil {
			return err
		}
		var t cli.Table
		t.Add("setting\tvalue\tsource")
		for _, s := range config.Settings {
			source := string(s.Source)
			if s.Suspended != "" {
				source = "suspended"
				a.Warn(`%s=%s is suspended since a restore: confirm it with "config set"`, s.Name, s.Suspended)
			} else if s.Source == api.FromStore {
				source += ", overrides " + cmp.Or(s.Fallback, "-")
			}
			t.Add("%s\t%s\t%s", cli.Printable(s.Name), cli.Printable(cmp.Or(s.Value, "-")), cli.Printable(source))
		}
		return a.PrintList(t.String(), cli.Items(config.Settings))
	}
	return &cobra.Command{
		Use:     "list",
		Aliases: []string{"ls"},
		Short:   "List the cluster's settings, and where each value comes from",
		Long: `list shows the value of each setting, and its source: stored by "config set" or "config apply", a flag
of the node that responds, or the default.`,
		Example: "  zue-client config list",
		Args:    cli.WantArgs(),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, _ []string) error {
			return a.WithClient(cmd.Context(), s, s.Reading(), list)
		}),
	}
}
