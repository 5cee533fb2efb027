package schemas

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/zue-log/zue/client/zue-client/internal/cli"
	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/progress"
	"github.com/zue-log/zue/net/api"
)

func (a *app) listCommand() *cobra.Command {
	var query api.SubjectQuery
	cmd := &cobra.Command{
		Use:     "list [<subject>]",
		Aliases: []string{"ls"},
		Short:   "List the subjects, or the versions of one subject",
		Example: `  zue-client schema list
  zue-client schema list orders-value`,
		Args:              optionalSubject,
		ValidArgsFunction: cli.Positions(a.subjectNames()),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			if len(args) > 0 {
				return a.listVersions(cmd.Context(), s, args[0])
			}
			subjects, err := a.subjects(cmd.Context(), s, query)
			if err != nil {
				return err
			}
			var t cli.Table
			var items []any
			t.Add("subject\tversion\tid\ttype\tcompatibility")
			for _, subject := range subjects {
				t.Add("%s\t%s\t%s", cli.Printable(subject.Name), versionCells(subject.Latest), subject.Compatibility)
				items = append(items, subject)
			}
			return a.PrintList(t.String(), items)
		}),
	}
	cmd.Flags().BoolVar(&query.Deleted, "deleted", false, "also list the subjects whose versions are all soft-deleted")
	return cmd
}

// subjects returns the subjects of all pages.
func (a *app) subjects(ctx context.Context, s cli.Server, query api.SubjectQuery) ([]api.SubjectSummary, error) {
	var all []api.SubjectSummary
	for {
		page, err := call(ctx, a, s, api.ListSubjects, query)
		all = append(all, page.Subjects...)
		if err != nil || page.Next == "" {
			return all, err
		}
		query.After = page.Next
	}
}

func (a *app) listVersions(ctx context.Context, s cli.Server, name string) error {
	subject, err := call(ctx, a, s, api.DescribeSubject, api.SubjectName{Subject: name})
	if err != nil {
		return err
	}
	var t cli.Table
	t.Add("version\tid\ttype")
	for _, v := range subject.Versions {
		t.Add("%s", versionCells(v))
	}
	text := t.String() + settingsText(name, subject.Settings)
	if len(subject.ReferencedBy) > 0 {
		text += "referenced by " + cli.Printable(strings.Join(subject.ReferencedBy, ", ")) + "\n"
	}
	return a.Print(text, subject)
}

// versionCells returns the number, the id and the type of a version as cells of a table.
func versionCells(v api.SubjectVersion) string {
	if v.Deleted {
		return fmt.Sprintf("%d (deleted)\t%d\t%s", v.Version, v.ID, v.Type)
	}
	return fmt.Sprintf("%d\t%d\t%s", v.Version, v.ID, v.Type)
}

func (a *app) showCommand() *cobra.Command {
	var version string
	var id int32
	cmd := &cobra.Command{
		Use:   "show {<subject> | --id <id>}",
		Short: "Print a schema",
		Long: `show prints the text of a schema to standard output, so that you can save, edit and register it. Its
subject, version, id and references go to standard error.`,
		Example: `  zue-client schema show orders-value --version 1 > order.avsc
  zue-client schema show --id 7`,
		Args:              optionalSubject,
		ValidArgsFunction: cli.Positions(a.subjectNames()),
		RunE: a.OnServer(func(cmd *cobra.Command, s cli.Server, args []string) error {
			number, err := parseVersion(version)
			if err != nil {
				return err
			}
			var schema api.Schema
			switch byID := cmd.Flags().Changed("id"); {
			case byID && (len(args) > 0 || cmd.Flags().Changed("version")):
				return program.Usagef("--id cannot be combined with <subject> or --version")
			case byID:
				schema, err = call(cmd.Context(), a, s, api.GetSchema, api.SchemaID{ID: id})
			case len(args) == 0:
				return program.Usagef("missing: <subject> or --id")
			default:
				query := api.VersionQuery{Subject: args[0], Version: number, Deleted: number != api.LatestVersion}
				schema, err = call(cmd.Context(), a, s, api.GetSchemaVersion, query)
			}
			if err != nil {
				return err
			}
			return a.printSchema(schema)
		}),
	}
	cmd.Flags().StringVar(&version, "version", "latest", "the version's `number`")
	cmd.Flags().Int32Var(&id, "id", 0, "print the schema with this `id`, as it appears in records")
	return cmd
}

func (a *app) printSchema(s api.Schema) error {
	if a.JSON {
		return a.Print("", s)
	}
	about := fmt.Sprintf("version %d of %s, id %d, type %s", s.Version, s.Subject, s.ID, s.Type)
	if s.Deleted {
		about += ", soft-deleted"
	}
	for _, r := range s.References {
		about += fmt.Sprintf(", reference %s=%s:%d", r.Name, r.Subject, r.Version)
	}
	a.Warn("%s", about)
	var indented bytes.Buffer
	if json.Indent(&indented, []byte(s.Text), "", "  ") == nil {
		s.Text = indented.String()
	}
	lines := strings.Split(strings.TrimSuffix(s.Text, "\n"), "\n")
	if progress.IsTerminal(a.Stdout) { // the schema's author must not control the terminal
		for i := range lines {
			lines[i] = cli.Printable(lines[i])
		}
	}
	return a.Print(strings.Join(lines, "\n")+"\n", nil)
}
