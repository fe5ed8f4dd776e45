//! The links and anchors of a Markdown page, as GitHub renders them. Only inline links and `#`
//! headings are read.

use std::collections::BTreeSet;

/// The links on a page, and the anchors to which other pages can link.
#[derive(Debug, Default)]
pub struct Page {
    /// The targets of links and images, as written. Targets with a URL scheme are left out.
    pub links: Vec<String>,
    /// The anchors of its headings.
    pub anchors: BTreeSet<String>,
}

impl Page {
    /// Reads a page. Links and headings inside fenced blocks and code spans are ignored.
    pub fn parse(text: &str) -> Self {
        let mut page = Self::default();
        let mut fenced = false;
        for line in text.lines() {
            if line.trim_start().starts_with("```") {
                fenced = !fenced;
            } else if !fenced {
                page.read_line(line);
            }
        }
        page
    }

    fn read_line(&mut self, line: &str) {
        if line.starts_with('#')
            && let Some(heading) = line.trim_start_matches('#').strip_prefix(' ')
        {
            self.add_anchor(heading.trim());
        }
        // Every second piece between backticks is a code span.
        let prose: String = line.split('`').step_by(2).collect();
        // A link is written `[text](target)`, so every piece but the first begins with a target.
        for piece in prose.split("](").skip(1) {
            if let Some((target, _)) = piece.split_once(')')
                && !target.contains(':')
            {
                self.links.push(target.to_owned());
            }
        }
    }

    /// A repeated heading gets the suffix `-1`, then `-2`.
    fn add_anchor(&mut self, heading: &str) {
        let mut slug = heading.to_lowercase().replace(' ', "-");
        slug.retain(|letter| letter.is_alphanumeric() || matches!(letter, '-' | '_'));
        let mut anchor = slug.clone();
        let mut repeats = 0;
        while self.anchors.contains(&anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
        self.anchors.insert(anchor);
    }
}

#[cfg(test)]
mod tests {
    use super::Page;

    #[test]
    fn only_relative_links_outside_code_are_collected() {
        let page = Page::parse(
            "[`a`](a.md#b), ![c](c.png), [d](https://example.com), `[e](f)`\n```\n[g](h)\n```\n[i](#j)",
        );
        assert_eq!(page.links, ["a.md#b", "c.png", "#j"]);
    }

    #[test]
    fn anchors_are_those_of_github() {
        let page = Page::parse(
            "# A node's `local-path`: why?\n## Limits\n```sh\n# comment\n```\n### Limits\n#tag",
        );
        assert_eq!(
            Vec::from_iter(page.anchors),
            ["a-nodes-local-path-why", "limits", "limits-1"]
        );
    }
}
