package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
)

// AddYes adds the flag --yes, which skips the prompt of [App.Confirm].
func AddYes(cmd *cobra.Command, yes *bool) {
	cmd.Flags().BoolVarP(yes, "yes", "y", false, "do not ask for confirmation")
}

// Confirm asks the user to confirm an action that destroys data, and returns an error if they decline. It does not ask
// if yes is set or standard input is not a terminal. The prompt names the cluster, because the address may come from a
// profile or the environment and not appear on the command line.
func (a *App) Confirm(ctx context.Context, s Server, yes bool, action string) error {
	if yes || !progress.IsTerminal(a.Stdin) {
		return nil
	}
	var where string
	err := a.WithClient(ctx, s, s.Reading(), func(ctx context.Context, c *client.Client) error {
		st, err := c.Status(ctx)
		where = "at " + st.Address
		if st.Cluster != nil {
			where = st.Cluster.ID + " " + where
		}
		return err
	})
	if err != nil {
		return err
	}
	if s.profile != "" {
		where += " (profile " + s.profile + ")"
	}
	return a.askUser(ctx, Printable(fmt.Sprintf("%s, in cluster %s?", action, where)))
}

// askUser asks the user to confirm an action, and returns an error unless the answer is yes.
func (a *App) askUser(ctx context.Context, question string) error {
	fmt.Fprintf(a.Stderr, "%s [y/N] ", question)
	answer, size, err := NewLineReader(program.Interruptible(ctx, a.Stdin), maxMessage).Next()
	if size == len(answer) { // size includes the newline, if there is one
		fmt.Fprintln(a.Stderr) // the user has not ended the line
	}
	switch {
	case ctx.Err() != nil:
		return errors.New("interrupted: nothing was changed")
	case err != nil && err != io.EOF:
		return fmt.Errorf("read the answer: %w", err)
	}
	if word := strings.ToLower(strings.TrimSpace(string(answer))); word != "y" && word != "yes" {
		return errors.New("nothing was changed")
	}
	return nil
}
