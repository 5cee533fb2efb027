package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/server"
	"github.com/zue-log/zue/server/internal/paste"
)

func doctorCommand() *cobra.Command {
	var c config
	var quick, asJSON bool
	cmd := &cobra.Command{
		Use:   "doctor <data_dir>",
		Short: "Say what state a stopped node is in, and what to do next",
		Long: `doctor makes the checks of a start on the data directory of a stopped node, and reads its whole log. It
changes nothing, and prints the directory's state and the next command. The exit code is 0 only if that command
simply starts the server.

It takes all arguments, flags and environment variables of the server, so put "doctor" into the command with which
you start the node. For a running cluster, use "zue-client doctor".`,
		Example: `  zue-server doctor /var/lib/zue
  zue-server doctor /var/lib/zue --bucket s3://backups/zue
  zue-server doctor --config /etc/zue/zue.yaml`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 {
				return nil
			}
			if len(args) == 0 && checkArgs(cmd, args) != nil {
				return program.CheckArgs(args, "data_dir")
			}
			return checkArgs(cmd, args)
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			o, err := readDoctorOptions(&c, cmd.Flags(), args)
			if err != nil {
				return program.ValueError{Err: err}
			}
			o.Quick = quick
			d, err := server.Diagnose(cmd.Context(), o)
			if err == nil && d.Ready {
				err = checkWritable(o.Member.Dir)
			}
			if err == nil {
				err = printDiagnosis(cmd.OutOrStdout(), d, asJSON)
			}
			if err == nil && !d.Ready {
				return program.ErrReported
			}
			return err
		},
	}
	cmd.SetFlagErrorFunc(flagError)
	f := cmd.Flags()
	c.flags(f)
	// The help of the server describes its flags.
	f.VisitAll(func(flag *pflag.Flag) { flag.Hidden = flag.Name != "config" && flag.Name != "bucket" })
	f.BoolVar(&quick, "quick", false, "read only as much of the log as a start does")
	f.BoolVar(&asJSON, "json", false, "print the result as JSON")
	return cmd
}

// readDoctorOptions reads the arguments and flags of the doctor command.
func readDoctorOptions(c *config, flags *pflag.FlagSet, args []string) (server.DoctorOptions, error) {
	if len(args) == 1 {
		if flags.Changed("data-dir") {
			return server.DoctorOptions{}, fmt.Errorf("--data-dir: leave it out, because %q already sets it", args[0])
		}
		_ = flags.Set("data-dir", args[0]) // any text is valid
		args = nil
	}
	// Keep the command line as it is now, before the environment and the file add to it.
	line := commandLine{declared: flags, args: args, flags: map[string][]string{}}
	flags.Visit(func(f *pflag.Flag) {
		line.flags[f.Name] = []string{f.Value.String()}
		if list, ok := f.Value.(pflag.SliceValue); ok {
			line.flags[f.Name] = list.GetSlice()
		}
	})
	delete(line.flags, "quick")
	delete(line.flags, "json")
	err := c.read(args, flags, io.Discard)
	o := server.DoctorOptions{
		Member: c.member, Arguments: line.with, HasPort: c.portText != "" || c.hasClusterConf(),
		Address: net.JoinHostPort(cmp.Or(c.listen, defaultListen), strconv.Itoa(int(c.port))),
	}
	if c.join != 0 {
		o.Member.Join, o.Member.Self = true, core.NodeID(c.join)
	}
	return o, err
}

// commandLine has the server's positional arguments, and the values of its flags by name.
type commandLine struct {
	declared *pflag.FlagSet
	args     []string
	flags    map[string][]string
}

// with returns the command line for a shell, with further flags that are given as pairs of a name and a value. It does
// not quote a placeholder such as <file>, so that a shell refuses the command until the operator has filled it in.
func (l commandLine) with(further ...string) string {
	flags := maps.Clone(l.flags)
	for pair := range slices.Chunk(further, 2) {
		flags[pair[0]] = pair[1:]
	}
	var words []string
	for _, arg := range l.args {
		words = append(words, paste.Quote(arg))
	}
	for _, name := range slices.Sorted(maps.Keys(flags)) {
		for _, value := range flags[name] {
			switch {
			case value == "" || value == "true" || value == "false":
				words = append(words, "--"+name+"="+value)
			case strings.HasPrefix(value, "<") && slices.Contains(further, value):
				words = append(words, "--"+name, value)
			case strings.Contains(value, ",") && l.declared.Lookup(name).Value.Type() == "stringSlice":
				words = append(words, "--"+name, paste.Quote(`"`+value+`"`)) // the flag splits its value as CSV
			default:
				words = append(words, "--"+name, paste.Quote(value))
			}
		}
	}
	return strings.Join(words, " ")
}

// printDiagnosis prints each command on a line of its own, so that it is easy to copy.
func printDiagnosis(out io.Writer, d *server.Diagnosis, asJSON bool) error {
	if asJSON {
		encoder := json.NewEncoder(out)
		encoder.SetEscapeHTML(false)
		return encoder.Encode(d)
	}
	text := fmt.Sprintf("State: %s\n%s\n\nNext:\n  %s\n", d.State, strings.Join(d.Details, "\n"), d.Next)
	for _, c := range d.Cases {
		text += fmt.Sprintf("\n%s:\n  %s\n", c.When, c.Command)
	}
	_, err := io.WriteString(out, text)
	return err
}
