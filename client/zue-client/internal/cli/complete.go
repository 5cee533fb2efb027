package cli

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
		Short: "Print a shell completion script for commands, topics and groups",
		Example: `  source <(zue-client completion bash)
  source <(zue-client completion zsh)
  zue-client completion fish | source`,
		Args:      WantArgs("shell"),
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

// Completer returns the shell completions for an argument or a flag. It returns nil if it cannot determine them.
type Completer func(cmd *cobra.Command) []string

// Complete implements cobra.CompletionFunc. It omits values that are already in args, or are not printable.
func (c Completer) Complete(
	cmd *cobra.Command, args []string, prefix string,
) ([]cobra.Completion, cobra.ShellCompDirective) {
	return slices.DeleteFunc(c(cmd), func(value string) bool {
		return !strings.HasPrefix(value, prefix) || Printable(value) != value || slices.Contains(args, value)
	}), cobra.ShellCompDirectiveNoFileComp
}

// Positions returns a shell completion function that completes the i-th positional argument with all[i].
func Positions(all ...Completer) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
		if len(args) >= len(all) {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return all[len(args)].Complete(cmd, nil, prefix)
	}
}

// CompleteFlag lets a shell complete the value of a flag.
func CompleteFlag(cmd *cobra.Command, flag string, c Completer) {
	_ = cmd.RegisterFlagCompletionFunc(flag, c.Complete) // fails only if the flag does not exist
}

// Words returns a shell completer that offers a fixed list of words.
func Words(all ...string) Completer {
	return func(*cobra.Command) []string { return slices.Clone(all) }
}

func completeProfiles(*cobra.Command) []string {
	all, err := readProfiles()
	if err != nil {
		return nil
	}
	return slices.Sorted(maps.Keys(all.Profiles))
}

// FromServer returns a shell completer for values that come from the cluster, such as topic names. listValues fetches
// them. The completer offers nothing if connecting would require a password prompt.
func (a *App) FromServer(listValues func(ctx context.Context, s Server) []string) Completer {
	return func(cmd *cobra.Command) []string {
		ctx, cancel := context.WithTimeout(cmd.Context(), completionTimeout)
		defer cancel()
		s, profile, err := a.ChooseServer()
		wouldPrompt := profile.User != "" && profile.PasswordFile == ""
		if err != nil || wouldPrompt || a.Auth.Read(ctx, profile) != nil {
			return nil
		}
		a.Auth.useLogin(s)
		return listValues(ctx, s)
	}
}

// TopicNames returns a shell completer for topic names. It omits reserved (internal) topics.
func (a *App) TopicNames() Completer {
	return a.FromServer(a.listTopicNames)
}

// listTopicNames returns the names of the topics that the user may see, except for reserved ones. It ignores errors,
// because the names serve only as suggestions.
func (a *App) listTopicNames(ctx context.Context, s Server) (names []string) {
	_ = a.WithClient(ctx, s, s.Reading(), func(ctx context.Context, c *client.Client) error {
		for topic, err := range c.Topics(ctx) {
			if err == nil && !wire.ReservedTopic(topic.Name()) {
				names = append(names, topic.Name())
			}
		}
		return nil
	})
	return names
}

// GroupNames returns a shell completer for the names of consumer groups and share groups.
func (a *App) GroupNames() Completer {
	return a.FromServer(func(ctx context.Context, s Server) (names []string) {
		_ = a.WithClient(ctx, s, client.Options{}, func(ctx context.Context, c *client.Client) error {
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
