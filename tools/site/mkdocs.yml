# The configuration of the documentation site: see build.sh. prepare.py appends repo_url and the navigation.
site_name: Zue
theme:
  font: false # otherwise each reader's browser would contact Google Fonts
  features:
    - content.code.copy
    - navigation.footer
    - search.highlight
extra_css:
  - site.css
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as on GitHub, so that links work in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
