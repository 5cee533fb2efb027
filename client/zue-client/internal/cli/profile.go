package cli

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/internal/usertext"
)

// Profile holds the settings for connecting and authenticating to a cluster. Profiles are saved to disk, so they
// contain only the paths of secrets, never the secrets themselves.
type Profile struct {
	Nodes        []string `json:"nodes"`
	TLS          bool     `json:"tls,omitempty"`
	CAFile       string   `json:"tls_ca,omitempty"`
	CertFile     string   `json:"tls_cert,omitempty"`
	CertKeyFile  string   `json:"tls_key,omitempty"`
	User         string   `json:"user,omitempty"`
	PasswordFile string   `json:"password_file,omitempty"`
	KeyFile      string   `json:"key_file,omitempty"`
}

// or returns p with its unset fields filled in from fallback. It does not take over a password file that belongs to a
// different user.
func (p Profile) or(fallback Profile) Profile {
	if len(p.Nodes) == 0 {
		p.Nodes = fallback.Nodes
	}
	p.TLS = p.TLS || fallback.TLS
	p.CAFile = cmp.Or(p.CAFile, fallback.CAFile)
	p.CertFile = cmp.Or(p.CertFile, fallback.CertFile)
	p.CertKeyFile = cmp.Or(p.CertKeyFile, fallback.CertKeyFile)
	if p.KeyFile != "" {
		return p // an admin key replaces the user and the password
	}
	if p.User == "" {
		p.User, p.KeyFile = fallback.User, fallback.KeyFile
	}
	if p.User != "" && (fallback.User == "" || fallback.User == p.User) {
		p.PasswordFile = cmp.Or(p.PasswordFile, fallback.PasswordFile)
	}
	return p
}

// profiles is the content of profiles.json, in which zue-client saves named connection settings.
type profiles struct {
	Version  int                `json:"version"`
	Current  string             `json:"current,omitempty"`
	Profiles map[string]Profile `json:"profiles"`

	dir string
}

const (
	profilesFile    = "profiles.json"
	profilesVersion = 1
)

func profilesDir() (string, error) {
	config, err := os.UserConfigDir()
	return filepath.Join(config, "zue"), err
}

// lockProfiles creates the directory of the profiles, and keeps other processes from changing it until the result is
// closed.
func lockProfiles() (io.Closer, error) {
	path, err := profilesDir()
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, err
	}
	dir, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	if err := unix.Flock(int(dir.Fd()), unix.LOCK_EX); err != nil {
		return nil, errors.Join(err, dir.Close())
	}
	return dir, nil
}

// readProfiles reads the user's profiles. A user without the file, or without a home directory, has none.
func readProfiles() (*profiles, error) {
	all := &profiles{Version: profilesVersion, Profiles: map[string]Profile{}}
	var err error
	if all.dir, err = profilesDir(); err != nil {
		return all, nil
	}
	path := filepath.Join(all.dir, profilesFile)
	b, err := usertext.ReadFile(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return all, nil
	case err != nil:
		return nil, fmt.Errorf("read the profiles: %w", err)
	}
	if err := json.Unmarshal(b, all); err != nil {
		return nil, fmt.Errorf("%s: %w; correct or remove this file", path, err)
	}
	if all.Version != profilesVersion || all.Profiles == nil {
		return nil, fmt.Errorf("%s: is not a file of profiles of version %d; correct or remove this file",
			path, profilesVersion)
	}
	return all, nil
}

func (all *profiles) get(name string) (Profile, error) {
	p, ok := all.Profiles[name]
	if !ok {
		return p, fmt.Errorf("profile %q does not exist: \"zue-client profile list\" shows all", name)
	}
	return p, nil
}

// savedPassword is the suffix of the files that --save-password writes.
const savedPassword = ".saved-password"

// removeUnusedPasswords removes the files of --save-password to which no profile refers.
func (all *profiles) removeUnusedPasswords() error {
	used := map[string]bool{}
	for _, p := range all.Profiles {
		used[filepath.Base(p.PasswordFile)] = true
	}
	files, err := os.ReadDir(all.dir)
	for _, f := range files {
		if strings.HasSuffix(f.Name(), savedPassword) && !used[f.Name()] {
			err = errors.Join(err, os.Remove(filepath.Join(all.dir, f.Name())))
		}
	}
	return err
}

// write replaces a file in the directory of the profiles, atomically. Only the user can read it.
func (all *profiles) write(name string, content []byte) error {
	f, err := os.CreateTemp(all.dir, name+".*")
	if err != nil {
		return err
	}
	defer os.Remove(f.Name()) // fails after the renaming
	_, err = f.Write(content)
	if err := cmp.Or(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	return os.Rename(f.Name(), filepath.Join(all.dir, name))
}

func (a *App) profileCommand() *cobra.Command {
	cmd := Parent(&cobra.Command{
		Use:   "profile",
		Short: "Save and switch between connection settings",
		Long: `A profile saves the addresses, TLS settings and user for a cluster under a name, so that you do not have
to repeat them. Profiles are stored in zue/profiles.json in your configuration directory.

Commands use the current profile unless --profile, --nodes or $ZUE_NODES is set. The append and read commands use a
profile only if you name it with --profile.`,
		Example: `  zue-client profile set prod --nodes log1:9000,log2:9000 --tls-ca ca.pem --user ann --save-password
  zue-client profile use prod`,
	})
	use := a.changeProfiles(&cobra.Command{
		Use:     "use <name>",
		Short:   "Make a profile the current one",
		Example: "  zue-client profile use prod",
		Args:    WantArgs("name"),
	}, func(all *profiles, args []string) (string, error) {
		p, err := all.get(args[0])
		all.Current = args[0]
		return fmt.Sprintf("the current profile is %s, with %s", args[0], strings.Join(p.Nodes, ",")), err
	})
	unuse := a.changeProfiles(&cobra.Command{
		Use:     "clear",
		Short:   "Stop using the current profile, without deleting it",
		Example: "  zue-client profile clear",
		Args:    WantArgs(),
	}, func(all *profiles, _ []string) (string, error) {
		all.Current = ""
		return "there is no current profile", nil
	})
	remove := a.changeProfiles(&cobra.Command{
		Use:     "delete <name>",
		Aliases: []string{"rm"},
		Short:   "Delete a profile and its saved password",
		Example: "  zue-client profile delete prod",
		Args:    WantArgs("name"),
	}, deleteProfile)
	use.ValidArgsFunction, remove.ValidArgsFunction = Positions(completeProfiles), Positions(completeProfiles)
	cmd.AddCommand(a.setProfileCommand(), use, unuse, remove, &cobra.Command{
		Use:     "list",
		Aliases: []string{"ls"},
		Short:   "List the profiles",
		Example: "  zue-client profile list",
		Args:    WantArgs(),
		RunE:    func(*cobra.Command, []string) error { return a.listProfiles() },
	})
	return cmd
}

// changeProfiles sets cmd.RunE to lock and read profiles.json, apply change, and save the file. change returns the
// message to print. changeProfiles returns cmd.
func (a *App) changeProfiles(
	cmd *cobra.Command, change func(all *profiles, args []string) (string, error),
) *cobra.Command {
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		lock, err := lockProfiles()
		if err != nil {
			return fmt.Errorf("change the profiles: %w", err)
		}
		defer lock.Close()
		all, err := readProfiles()
		if err != nil {
			return err
		}
		text, err := change(all, args)
		if err != nil {
			return err
		}
		content, _ := json.MarshalIndent(all, "", "  ") // it has only strings, numbers and flags
		if err := all.write(profilesFile, append(content, '\n')); err != nil {
			return fmt.Errorf("save the profiles: %w", err)
		}
		if err := all.removeUnusedPasswords(); err != nil {
			return err
		}
		return a.Print(Printable(text)+"\n", map[string]string{"current": all.Current})
	}
	return cmd
}

func deleteProfile(all *profiles, args []string) (string, error) {
	name := args[0]
	if _, err := all.get(name); err != nil {
		return "", err
	}
	delete(all.Profiles, name)
	if all.Current == name {
		all.Current = ""
	}
	return "deleted profile " + name, nil
}

var profileName = regexp.MustCompile(`^\w[\w.-]{0,63}$`)

func (a *App) setProfileCommand() *cobra.Command {
	var savePassword bool
	cmd := &cobra.Command{
		Use:     "set <name> --nodes <host:port,...>",
		Aliases: []string{"create"},
		Short:   "Create or change a profile",
		Long: `set stores the values of --nodes, --tls, --tls-ca, --tls-cert, --tls-key, --user, --password-file and
--key-file in a profile. Settings that you do not mention stay unchanged, and an empty value removes a setting. To
make the profile the current one, run "profile use".

A profile stores only the paths of password and key files, and set refuses such a file if other users can read it.
--save-password reads the password from the terminal or from standard input, and saves it in a private file. If the
profile has a user but no password file, every command asks for the password.`,
		Example: `  zue-client profile set prod --nodes log1:9000,log2:9000 --tls-ca ca.pem --user ann --save-password
  zue-client profile set prod --user ""`,
		Args: WantArgs("name"), ValidArgsFunction: Positions(completeProfiles),
	}
	cmd.Flags().BoolVar(&savePassword, "save-password", false,
		"ask for the user's password, and keep it in a file that only you can read")
	return a.changeProfiles(cmd, func(all *profiles, args []string) (string, error) {
		name := args[0]
		if !profileName.MatchString(name) {
			return "", program.Usagef(`name %q: must have 1 to 64 of the characters a-z, A-Z, 0-9, "_", "." and "-"`,
				name)
		}
		p, err := changedProfile(cmd, a.fromFlags, all.Profiles[name])
		if err != nil {
			return "", err
		}
		if savePassword {
			if p.User == "" || a.fromFlags.PasswordFile != "" {
				return "", program.Usagef("--save-password: needs --user, and replaces --password-file")
			}
			password, err := a.InputPassword(cmd.Context(), "Password of "+p.User)
			if err != nil {
				return "", err
			}
			if err := all.write(name+savedPassword, []byte(password+"\n")); err != nil {
				return "", fmt.Errorf("save the password: %w", err)
			}
			p.PasswordFile = filepath.Join(all.dir, name+savedPassword)
		}
		all.Profiles[name] = p
		if all.Current == name {
			return "saved profile " + name, nil
		}
		return fmt.Sprintf(`saved profile %s; "zue-client profile use %[1]s" makes it the current one`, name), nil
	})
}

// changedProfile applies the flags of "profile set" to a saved profile. It validates the result, makes its paths
// absolute, and refuses a password file or key file that other users can read.
func changedProfile(cmd *cobra.Command, fromFlags, old Profile) (p Profile, err error) {
	// Clear each saved setting whose flag was given, so that an empty flag value removes the setting.
	for flag, setting := range map[string]*string{
		"tls-ca":        &old.CAFile,
		"tls-cert":      &old.CertFile,
		"tls-key":       &old.CertKeyFile,
		"password-file": &old.PasswordFile,
		"key-file":      &old.KeyFile,
	} {
		if cmd.Flags().Changed(flag) {
			*setting = ""
		}
	}
	if cmd.Flags().Changed("user") && fromFlags.User == "" {
		old.User, old.PasswordFile = "", ""
	}
	old.TLS = old.TLS && !cmd.Flags().Changed("tls")
	p = fromFlags.or(old)
	if p.Nodes, err = ParseNodes("--nodes", p.Nodes); err != nil {
		return p, err
	}
	if len(p.Nodes) == 0 {
		return p, program.Usagef("missing: --nodes")
	}
	if err := p.check(); err != nil {
		return p, err
	}
	for _, path := range []*string{&p.CAFile, &p.CertFile, &p.CertKeyFile, &p.PasswordFile, &p.KeyFile} {
		if *path == "" {
			continue
		}
		if *path, err = filepath.Abs(program.FromCaller(*path)); err != nil {
			return p, err
		}
		info, err := os.Stat(*path)
		if err != nil {
			return p, err
		}
		isSecret := path != &p.CAFile && path != &p.CertFile
		othersCanRead := info.Mode()&0o044 != 0
		if isSecret && othersCanRead {
			return p, fmt.Errorf("other users can read %s: run chmod 600 on it first", *path)
		}
	}
	return p, nil
}

func (a *App) listProfiles() error {
	all, err := readProfiles()
	if err != nil {
		return err
	}
	var t Table
	var items []any
	t.Add("profile\tcurrent\tnodes\ttls\tuser")
	for _, name := range slices.Sorted(maps.Keys(all.Profiles)) {
		p := all.Profiles[name]
		items = append(items, struct {
			Name    string `json:"name"`
			Current bool   `json:"current"`
			Profile
		}{name, name == all.Current, p})
		t.Add("%s\t%s\t%s\t%s\t%s",
			Printable(name), YesOrNo(name == all.Current), Printable(strings.Join(p.Nodes, ",")),
			YesOrNo(p.usesTLS()), cmp.Or(Printable(p.User), "-"))
	}
	return a.PrintList(t.String(), items)
}
