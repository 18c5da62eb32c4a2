# Builds the manual as a site with search: uv run --dev mkdocs serve --config-file docs/site/mkdocs.yml
site_name: Kittiwake
docs_dir: ..
site_dir: ../../build/site
exclude_docs: |
  /site/*
  !/site/style.css
hooks: [hooks.py]
# MkDocs does not rewrite the paths in <img> tags, so each page must stay in its folder.
use_directory_urls: false

theme:
  name: readthedocs
  highlightjs: false  # The theme would load it from another host.
extra_css: [site/style.css]
markdown_extensions:
  - sane_lists
  - toc: {permalink: "#"}

strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
