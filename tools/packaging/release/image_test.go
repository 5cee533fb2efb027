package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// descriptor refers to a blob.
type descriptor struct {
	Digest   string
	Size     int
	Platform struct{ Architecture string }
}

func unpack(t *testing.T, archive io.Reader) (contents map[string][]byte, owners map[string]int) {
	contents, owners = map[string][]byte{}, map[string]int{}
	for r := tar.NewReader(archive); ; {
		h, err := r.Next()
		if err == io.EOF {
			return contents, owners
		}
		require.NoError(t, err)
		contents[h.Name], err = io.ReadAll(r)
		require.NoError(t, err)
		owners[h.Name] = h.Uid
	}
}

// For each architecture, the index leads to its program, as a container runtime follows it.
func TestImage(t *testing.T) {
	programs := map[string][]file{}
	for _, architecture := range []string{"amd64", "arm64"} {
		programs[architecture] = []file{{name: "usr/bin/zue-server", data: []byte(architecture)}}
	}
	image := (&source{homepage: "https://example.com/zue"}).image(programs)

	contents, _ := unpack(t, bytes.NewReader(image))
	blob := func(d descriptor) []byte {
		b := contents["blobs/sha256/"+strings.TrimPrefix(d.Digest, "sha256:")]
		require.Equal(t, d, descriptor{fmt.Sprintf("sha256:%x", sha256.Sum256(b)), len(b), d.Platform})
		return b
	}
	var index struct{ Manifests []descriptor }
	require.NoError(t, json.Unmarshal(contents["index.json"], &index))
	require.NoError(t, json.Unmarshal(blob(index.Manifests[0]), &index))
	require.Len(t, index.Manifests, 2)
	for _, d := range index.Manifests {
		var manifest struct {
			Config descriptor
			Layers []descriptor
		}
		require.NoError(t, json.Unmarshal(blob(d), &manifest))
		z, err := gzip.NewReader(bytes.NewReader(blob(manifest.Layers[0])))
		require.NoError(t, err)
		layer, err := io.ReadAll(z)
		require.NoError(t, err)
		var config struct {
			Architecture string
			Config       struct{ Labels map[string]string }
			RootFS       struct {
				DiffIDs []string `json:"diff_ids"`
			}
		}
		require.NoError(t, json.Unmarshal(blob(manifest.Config), &config))
		require.Equal(t, []string{fmt.Sprintf("sha256:%x", sha256.Sum256(layer))}, config.RootFS.DiffIDs)
		require.Equal(t, d.Platform.Architecture, config.Architecture)
		require.Equal(t, "https://example.com/zue", config.Config.Labels["org.opencontainers.image.source"])

		inside, owners := unpack(t, bytes.NewReader(layer))
		require.Equal(t, config.Architecture, string(inside["usr/bin/zue-server"]))
		require.Equal(t, imageUser, owners["var/lib/zue/"])
	}
}
