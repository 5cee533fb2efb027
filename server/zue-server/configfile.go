package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/agnivade/levenshtein"
	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/usertext"
	"github.com/zue-log/zue/server/conf"
)

// originAnnotation is the key of the annotation, such as "zue.yaml:7", of a flag that the file of --config has set.
const originAnnotation = "origin"

// notInFile lists the flags that make no sense as keys of the file.
var notInFile = []string{"config", "help", "version"}

// applySettings completes the flags of the command line from the environment, and then from the file of --config.
// settings is as in [applyEnvironment].
func applySettings(f *pflag.FlagSet, args []string) (settings map[string]string, err error) {
	settings, err = applyEnvironment(f, args)
	path := f.Lookup("config").Value.String()
	if path == "" && !f.Changed("config") {
		return settings, err
	}
	text, readErr := usertext.ReadFile(program.FromCaller(path))
	if readErr != nil {
		return settings, errors.Join(err, fmt.Errorf("%s: %w", settings["config"], readErr))
	}
	file := configFile{File: conf.File{Path: path}, flags: f, args: args}
	file.apply(text)
	f.VisitAll(func(flag *pflag.Flag) {
		if flag.Annotations[originAnnotation] != nil {
			settings[flag.Name] = program.FormatFlag(flag.Name, flag.Value.String())
		}
	})
	return settings, errors.Join(err, file.Err())
}

// configFile sets flags from a YAML mapping whose keys are their names. It passes each value to its flag as text, so
// YAML's own ideas of types do not apply: "off" is no boolean, and "010" is no octal number.
type configFile struct {
	conf.File
	flags *pflag.FlagSet
	args  []string // the positional arguments
}

// apply sets the flags that text has, and records the mistakes in it.
func (c *configFile) apply(text []byte) {
	var document, second yaml.Node
	decoder := yaml.NewDecoder(bytes.NewReader(text))
	err := usertext.CheckUTF8(text)
	if err == nil {
		err = decoder.Decode(&document)
	}
	if err == nil {
		err = decoder.Decode(&second)
	}
	if err != nil && err != io.EOF {
		// The library names the line at which the enclosing list or mapping begins, or the one before it.
		c.Errorf("%s", strings.Replace(err.Error(), "yaml: line", "invalid YAML in or after line", 1))
		return
	}
	if !isEmptyDocument(&second) || err == nil && decoder.Decode(new(yaml.Node)) != io.EOF {
		c.Line = second.Line
		c.Errorf("a second YAML document begins here: remove the ---")
		return
	}
	if isEmptyDocument(&document) {
		return
	}
	root := document.Content[0]
	if root.Kind != yaml.MappingNode {
		c.Line = root.Line
		c.Errorf(`must have a flag's name, a colon, a space and a value on each line, as in "data-dir: /var/lib/zue"`)
		return
	}
	lines := map[string]int{}
	for pair := range slices.Chunk(root.Content, 2) {
		name := pair[0].Value
		c.Line = pair[0].Line
		flag := c.flags.Lookup(name)
		switch {
		case slices.Contains(notInFile, name):
			c.Errorf("%s: works only on the command line", name)
		case flag == nil:
			c.Errorf("unknown key %q: %s", name, suggestKey(c.flags, name))
		case lines[name] != 0:
			c.Errorf("%s is already on line %d: keep one of them, with a list if it needs several values",
				name, lines[name])
		default:
			lines[name] = c.Line
			c.set(flag, pair[1])
		}
	}
}

func isEmptyDocument(n *yaml.Node) bool { return len(n.Content) == 0 || n.Content[0].Tag == "!!null" }

// set gives a flag its value from the file, unless the command line or the environment has one.
func (c *configFile) set(flag *pflag.Flag, node *yaml.Node) {
	values, err := c.values(flag, node)
	if err != nil {
		c.Errorf("%s: %v", flag.Name, err)
		return
	}
	variable := os.Getenv(envVariable(flag.Name))
	inEnvironment := variable != "" && !(flag.Name == "port" && isServiceLink(variable))
	if flag.Changed || inEnvironment || slices.Contains(argumentFlags[:len(c.args)], flag.Name) {
		return
	}
	flag.Annotations = map[string][]string{originAnnotation: {fmt.Sprintf("%s:%d", c.Path, c.Line)}}
	if list, ok := flag.Value.(pflag.SliceValue); ok && len(values) == 0 {
		_ = list.Replace(nil) // only an element could be invalid
	}
	for _, value := range values {
		if err := c.flags.Set(flag.Name, value); err != nil {
			c.Errorf("%v", program.FlagError(err))
		}
	}
}

// values returns the texts with which the command line would give the flag, one for each time that it is repeated.
func (c *configFile) values(flag *pflag.Flag, node *yaml.Node) (values []string, err error) {
	_, repeatable := flag.Value.(pflag.SliceValue)
	elements := []*yaml.Node{node}
	if node.Kind == yaml.SequenceNode {
		if !repeatable && flag.Name != "peers" {
			return nil, errors.New("takes one value, not a list; put quotes around a value that begins with [")
		}
		elements = node.Content
	}
	for _, n := range elements {
		if n.Kind == yaml.AliasNode {
			n = n.Alias
		}
		switch {
		case n.Kind != yaml.ScalarNode:
			return nil, errors.New("must be a plain value: keys are not nested, and a value with \": \" needs quotes")
		case n.Tag == "!!null":
			return nil, errors.New("has no value: give it one, or remove the line")
		case !strings.HasPrefix(n.Tag, "!!"):
			return nil, fmt.Errorf("the tag %s is not supported: a value that begins with ! needs quotes", n.Tag)
		}
		values = append(values, n.Value)
	}
	if flag.Name == "peers" {
		return []string{strings.Join(values, ",")}, nil
	}
	if kind, _ := pflag.UnquoteUsage(flag); !repeatable && (kind == "file" || kind == "directory") {
		values[0], err = c.resolve(values[0])
	}
	return values, err
}

// resolve makes a path relative to the file's directory, so that it does not depend on where the server is started.
func (c *configFile) resolve(path string) (string, error) {
	if strings.HasPrefix(path, "~") || strings.Contains(path, "${") || strings.HasPrefix(path, "$") {
		return "", fmt.Errorf("%s: ~ and variables are not expanded: write the whole path", program.Visible(path))
	}
	if path == "" || filepath.IsAbs(path) {
		return path, nil
	}
	return filepath.Join(filepath.Dir(c.Path), path), nil
}

// suggestKey returns advice for an unknown key. It also recognizes a flag's other spellings, such as ZUE_DATA_DIR.
func suggestKey(flags *pflag.FlagSet, key string) string {
	key = strings.TrimLeft(strings.ToLower(strings.TrimPrefix(key, envPrefix)), "-")
	key = strings.NewReplacer("_", "-", ".", "-").Replace(key)
	advice, least := `"zue-server --help" lists the flags, whose names are the keys`, len(key)/3+2
	flags.VisitAll(func(flag *pflag.Flag) {
		if d := levenshtein.ComputeDistance(key, flag.Name); d < least && !slices.Contains(notInFile, flag.Name) {
			advice, least = fmt.Sprintf("did you mean %q?", flag.Name), d
		}
	})
	return advice
}

// withOrigins puts the file and the line before each error in err that begins with a flag which the file has set, as
// "--sync bad: ..." and "node id 4: ..." do.
func withOrigins(flags *pflag.FlagSet, err error) error {
	if err == nil {
		return nil
	}
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		var errs []error
		for _, err := range joined.Unwrap() {
			errs = append(errs, withOrigins(flags, err))
		}
		return errors.Join(errs...)
	}
	subject := strings.Replace(strings.TrimPrefix(err.Error(), "--"), "node id ", "node-id ", 1)
	subject, _, _ = strings.Cut(strings.ReplaceAll(subject, ":", " "), " ")
	if flag := flags.Lookup(subject); flag != nil && flag.Annotations[originAnnotation] != nil {
		return fmt.Errorf("%s: %w", flag.Annotations[originAnnotation][0], err)
	}
	return err
}

// isServiceLink reports whether a value of ZUE_PORT comes from Kubernetes, which sets the variable to tcp://... if
// there is a Service named zue.
func isServiceLink(port string) bool { return strings.HasPrefix(port, "tcp://") }
