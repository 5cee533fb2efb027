package program

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
)

// Exit codes.
const (
	ExitOK     = 0
	ExitFailed = 1
	ExitUsage  = 2
)

// ErrReported makes the program exit with code 1 without printing an error, for a command whose output already explains
// the failure.
var ErrReported = errors.New("the result has the reason")

// UsageError is a mistake in how the program was called.
type UsageError struct{ error }

// Usagef returns a [UsageError].
func Usagef(format string, args ...any) error { return UsageError{fmt.Errorf(format, args...)} }

// ValueError marks an error about an invalid value in an argument, a flag or a file. The program exits with the code of
// a usage error, but does not print the usage, which would not help.
type ValueError struct{ Err error }

// Error implements error.
func (e ValueError) Error() string { return e.Err.Error() }

// SignalContext returns a context that ends at the first SIGINT or SIGTERM. The second one ends the program at once.
func SignalContext() context.Context {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // restores the default action
	return ctx
}

// Execute runs the command that args select, and returns it. args exclude the program's name. The caller prints the
// error.
func Execute(
	ctx context.Context, root *cobra.Command, args []string, stdout, stderr io.Writer,
) (*cobra.Command, error) {
	root.SilenceErrors, root.SilenceUsage = true, true
	UseGrammar(root)
	root.SetArgs(args)
	root.SetOut(stdout)
	root.SetErr(stderr)
	return root.ExecuteContextC(ctx)
}

// Report prints the error of a command, if there is one, and returns the exit code. After a [UsageError], it prints
// usage.
func Report(cmd *cobra.Command, err error, usage string) int {
	switch {
	case err == nil:
		return ExitOK
	case errors.Is(err, ErrReported):
		return ExitFailed
	}
	cmd.PrintErrf("%s: %v\n", cmd.Root().Name(), err)
	if errors.As(err, new(UsageError)) {
		cmd.PrintErr(usage)
		return ExitUsage
	}
	if errors.As(err, new(ValueError)) {
		return ExitUsage
	}
	return ExitFailed
}

// Notifier returns a function that prints a message to the standard error of cmd, after the name of the program.
func Notifier(cmd *cobra.Command) func(message string) {
	return func(message string) { cmd.PrintErrf("%s: %s\n", cmd.Root().Name(), message) }
}

// ShortUsage returns the usage of a command with its examples, and without its flags.
func ShortUsage(cmd *cobra.Command) string {
	return fmt.Sprintf("Usage:\n  %s\n\nExamples:\n%s\n\n\"%s --help\" shows all flags\n",
		cmd.UseLine(), cmd.Example, cmd.CommandPath())
}

// CheckArgs returns a [UsageError] unless there is one argument for each name.
func CheckArgs(args []string, names ...string) error {
	switch {
	case len(args) < len(names):
		return Usagef("missing: <%s>", strings.Join(names[len(args):], "> <"))
	case len(args) > len(names):
		return Usagef("too many arguments, from %q on", args[len(names)])
	}
	return nil
}
