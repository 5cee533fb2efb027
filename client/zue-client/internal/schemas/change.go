package schemas

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/dustin/go-humanize/english"
	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/internal/units"
	"github.com/zue-log/zue/net/api"
)

func (a *app) deleteCommand() *cobra.Command {
	var d api.SubjectDeletion
	var version string
	var yes bool
	cmd := &cobra.Command{
		Use:     "delete <subject>",
		Aliases: []string{"rm"},
		Short:   "Delete a subject, or one of its versions",
		Long: `delete soft-deletes versions: new schemas are no longer compared with them, but their records can still
be decoded. To erase soft-deleted versions, run the command again with --permanent. Their records can then no longer be
decoded, unless another subject has the same schema.`,
		Example: `  zue-client schema delete orders-value --version 2
  zue-client schema delete orders-value --version 2 --permanent`,
		Args:              cli.WantArgs("subject"),
		ValidArgsFunction: cli.Positions(a.subjectNames()),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			d.Subject = args[0]
			verb, which := "soft-delete", "all versions"
			if d.Permanent {
				verb = "permanently delete"
			}
			if cmd.Flags().Changed("version") {
				number, err := parseVersion(version)
				if err != nil {
					return err
				}
				d.Version = &number
				which = "version " + version
			}
			if !yes && !progress.IsTerminal(a.Stdin) {
				return program.Usagef("missing: --yes, because delete can ask only if standard input is a terminal")
			}
			if err := a.Confirm(cmd.Context(), s, yes, verb+" "+which+" of subject "+d.Subject); err != nil {
				return err
			}
			deleted, err := call(cmd.Context(), a, s, api.DeleteSubject, d)
			if err != nil {
				return err
			}
			which = units.Count(len(deleted.Versions), "version")
			if len(deleted.Versions) == 1 {
				which = fmt.Sprint("version ", deleted.Versions[0])
			}
			return a.Print(fmt.Sprintf("%sd %s of %s\n", verb, which, d.Subject), deleted)
		}),
	}
	cmd.Flags().StringVar(&version, "version", "", "delete only the version with this `number`, or latest")
	cmd.Flags().BoolVar(&d.Permanent, "permanent", false, "erase versions that are already soft-deleted")
	cli.AddYes(cmd, &yes)
	return cmd
}

// unset is the value of --compatibility, --mode and --normalize that removes the setting.
const unset = "default"

var (
	levels = []string{
		"BACKWARD", "BACKWARD_TRANSITIVE", "FORWARD", "FORWARD_TRANSITIVE", "FULL", "FULL_TRANSITIVE", "NONE", unset,
	}
	modes    = []string{api.ModeReadWrite, api.ModeReadOnly, api.ModeReadOnlyOverride, api.ModeImport, unset}
	booleans = []string{"true", "false", unset}
)

func (a *app) alterCommand() *cobra.Command {
	var change api.SchemaSettingsChange
	var normalize string
	cmd := &cobra.Command{
		Use:   "alter [<subject>]",
		Short: "Change the compatibility level or the mode of a subject, or of the registry",
		Long: `alter changes the settings of a subject. Without a subject, it changes those of the registry, which
apply to each subject that has none of its own. The value "default" removes a setting.

Without flags, alter prints the settings.`,
		Example: `  zue-client schema alter orders-value --compatibility FULL_TRANSITIVE
  zue-client schema alter --mode READONLY`,
		Args:              optionalSubject,
		ValidArgsFunction: cli.Positions(a.subjectNames()),
	}
	cmd.Flags().StringVar(&change.Compatibility, "compatibility", "", "the `level`: "+english.WordSeries(levels, "or"))
	cmd.Flags().StringVar(&change.Mode, "mode", "", "the `mode`: "+english.WordSeries(modes, "or"))
	cmd.Flags().StringVar(&normalize, "normalize", "",
		"`whether` to normalize each schema that is registered or looked up: "+english.WordSeries(booleans, "or"))
	cmd.Flags().BoolVar(&change.Force, "force", false, "allow the mode IMPORT although there are schemas")
	cli.CompleteFlag(cmd, "compatibility", cli.Words(levels...))
	cli.CompleteFlag(cmd, "mode", cli.Words(modes...))
	cli.CompleteFlag(cmd, "normalize", cli.Words(booleans...))
	parse := func(flag string, value *string, allowed []string) (err error) {
		if cmd.Flags().Changed(flag) {
			*value, err = oneOf(flag, *value, allowed)
		}
		if *value == unset {
			*value = ""
			change.Unset = append(change.Unset, flag)
		}
		return err
	}
	cmd.RunE = a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
		if len(args) > 0 {
			change.Subject = args[0]
		}
		err := cmp.Or(parse("compatibility", &change.Compatibility, levels), parse("mode", &change.Mode, modes),
			parse("normalize", &normalize, booleans))
		if err != nil {
			return err
		}
		if normalize != "" {
			change.Normalize = new(normalize == "true")
		}
		var now api.ScopeSettings
		if change.SchemaSettings != (api.SchemaSettings{}) || len(change.Unset) > 0 {
			now, err = call(cmd.Context(), a, s, api.AlterSchemaSettings, change)
		} else {
			now, err = call(cmd.Context(), a, s, api.GetSchemaSettings, api.SchemaScope{Subject: change.Subject})
		}
		if err != nil {
			return err
		}
		return a.Print(settingsText(cmp.Or(change.Subject, "the registry"), now.Effective), now)
	})
	return cmd
}

func settingsText(scope string, s api.SchemaSettings) string {
	text := fmt.Sprintf("%s has the compatibility level %s and the mode %s", scope, s.Compatibility, s.Mode)
	if s.Normalize != nil && *s.Normalize {
		text += ", and normalizes schemas"
	}
	return text + "\n"
}

// oneOf returns the allowed word that equals the value of a flag, ignoring case.
func oneOf(flag, value string, allowed []string) (string, error) {
	i := slices.IndexFunc(allowed, func(word string) bool { return strings.EqualFold(word, value) })
	if i < 0 {
		return "", program.Usagef("--%s %q: must be %s", flag, value, english.WordSeries(allowed, "or"))
	}
	return allowed[i], nil
}
