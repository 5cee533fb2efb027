package main

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/net/wire"
)

// completionTimeout limits how long a shell waits for names from a server.
const completionTimeout = 2 * time.Second

func completionCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "completion {bash | zsh | fish}",
		Short: "Print the script with which a shell completes commands, topics and groups",
		Example: `  source <(zue-client completion bash)
  source <(zue-client completion zsh)
  zue-client completion fish | source`,
		Args:      wantArgs("shell"),
		ValidArgs: []string{"bash", "zsh", "fish"},
		RunE: func(cmd *cobra.Command, args []string) error {
			switch root, out := cmd.Root(), cmd.OutOrStdout(); args[0] {
			case "bash":
				return root.GenBashCompletionV2(out, true)
			case "zsh":
				return root.GenZshCompletion(out)
			case "fish":
				return root.GenFishCompletion(out, true)
			}
			return program.Usagef("shell %q: must be bash, zsh or fish", args[0])
		},
	}
}

// completer returns the possible values of an argument or a flag. It returns nothing if it fails.
type completer func(cmd *cobra.Command) []string

// complete implements cobra.CompletionFunc. It omits the values that are among the arguments.
func (c completer) complete(cmd *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
	return slices.DeleteFunc(c(cmd), func(value string) bool {
		return !strings.HasPrefix(value, prefix) || printable(value) != value || slices.Contains(args, value)
	}), cobra.ShellCompDirectiveNoFileComp
}

// positions completes each argument with the completer at its position.
func positions(all ...completer) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
		if len(args) >= len(all) {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return all[len(args)].complete(cmd, nil, prefix)
	}
}

func completeFlag(cmd *cobra.Command, flag string, c completer) {
	_ = cmd.RegisterFlagCompletionFunc(flag, c.complete) // fails only if the flag does not exist
}

func words(all ...string) completer {
	return func(*cobra.Command) []string { return slices.Clone(all) }
}

func completeProfiles(*cobra.Command) []string {
	all, err := readProfiles()
	if err != nil {
		return nil
	}
	return slices.Sorted(maps.Keys(all.Profiles))
}

// fromServer returns a completer that asks the server. It never asks for a password.
func (a *app) fromServer(list func(ctx context.Context, s server) []string) completer {
	return func(cmd *cobra.Command) []string {
		ctx, cancel := context.WithTimeout(cmd.Context(), completionTimeout)
		defer cancel()
		s, p, err := a.chooseServer()
		if err != nil || p.User != "" && p.PasswordFile == "" || a.login.read(ctx, p) != nil {
			return nil
		}
		return list(ctx, s)
	}
}

func (a *app) topicNames() completer {
	return a.fromServer(func(ctx context.Context, s server) (names []string) {
		_ = a.withClient(ctx, s, s.reading(), func(ctx context.Context, c *client.Client) error {
			for topic, err := range c.Topics(ctx) {
				if err == nil && !wire.ReservedTopic(topic.Name()) {
					names = append(names, topic.Name())
				}
			}
			return nil
		})
		return names
	})
}

func (a *app) groupNames() completer {
	return a.fromServer(func(ctx context.Context, s server) (names []string) {
		_ = a.withClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error {
			for g, err := range c.Groups(ctx, "") {
				if err == nil {
					names = append(names, g.Name)
				}
			}
			return nil
		})
		return names
	})
}
